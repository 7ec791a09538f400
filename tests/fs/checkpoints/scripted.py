"""A series whose names a test changes by hand."""

import copy
import itertools
import stat
from collections import defaultdict

from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.records import OpenWriter, SavedFile
from fs.checkpoints.save import SaveListing
from fs.checkpoints.saves import Circumstances, SaveHistory

LARGE, SETTLE_S, SECOND_NS = 1 << 20, 60, 10**9


def saved_file(key, version=1, size=LARGE, at_s=0):
    return SavedFile(key, version, version, size, int(at_s * SECOND_NS), stat.S_IFREG | 0o644)


class Script:
    """Judges after each change. Numbered keys are `step_N/name`. *recorded*: all checkpoints so far."""

    def __init__(self, *, is_fixed=False):
        self.history = SaveHistory(is_fixed=is_fixed, settle_ns=SETTLE_S * SECOND_NS)
        self.listings, self.trackers = defaultdict(SaveListing), {}
        self.recorded, self.now_s, self.is_silent = [], 1000, False
        self.accepted_ns = 0
        self._versions, self._verdicts = itertools.count(1), {}

    def _listing(self, key):
        label = key.rpartition("/")[0]
        listing = self.listings[label]
        if label and not listing.entries:
            listing.entries = [saved_file(label + "/", at_s=self.now_s)]
            listing.numbers = (int(label.removeprefix("step_")),)
        return listing

    def wait(self, length_s):
        self.now_s += length_s
        now_ns = int(self.now_s * SECOND_NS)
        self.history.observe(copy.deepcopy(dict(self.listings)), now_ns)
        self.history.judge(
            Circumstances(now_ns, self._verdicts, (), self.is_silent, self.accepted_ns)
        )
        self.recorded += [each for each in self.history.candidates() if each not in self.recorded]

    def open(self, key):
        self._listing(key).writing.append(OpenWriter(key, 1, int(self.now_s * SECOND_NS)))
        self.wait(1)

    def write(self, *keys, size=LARGE, verdict=""):
        for key in keys:
            listing = self._listing(key)
            file = listing.files[key] = saved_file(key, next(self._versions), size, self.now_s)
            listing.writing = [each for each in listing.writing if each.key != key]
            self._verdicts[file.id] = FileVerdict(verdict, is_proof=True)
            self.wait(1)

    def save(self, *keys):
        self.write(*keys)
        self.wait(SETTLE_S)

    def accept(self):
        self.accepted_ns = int(self.now_s * SECOND_NS)
        self.wait(1)

    def point_to(self, label):
        pointer = self.trackers["latest"] = saved_file(
            "latest", next(self._versions), 6, self.now_s
        )
        for name, listing in self.listings.items():
            listing.pointers = [pointer] if name == label else []
        self.wait(1)

    def labels(self):
        return [each.label for each in self.history.candidates()]

    def versions(self):
        return [[file.version for file in each.files] for each in self.recorded]
