"""One attempt to write a checkpoint, and the names that it has now. Pure."""

import enum
import itertools
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from fs.checkpoints.completeness import has_final_marker, role_of
from fs.checkpoints.frameworks import FINAL_MARKERS
from fs.checkpoints.pointers import is_index
from fs.checkpoints.records import Habit, OpenWriter, SavedFile, WholeSave, replace

# the mark of an open file can be this much earlier or later than its versions
SAME_WRITE_NS = 10**9
# doubts about a save (replicator.saves.proofs)
UNSEEN = "ckptfs has not seen it being written under this name, and no index lists all its files"
DELETED = " was deleted since"  # follows a key


class Wholeness(enum.Enum):
    RUNNING = enum.auto()  # it lacks a file that may still come
    WHOLE = enum.auto()
    BROKEN = enum.auto()  # it lacks a file, and its job has died
    UNSURE = enum.auto()  # it has no precedent, or its job may have meant it so


class Evidence(enum.StrEnum):
    NONE = "none"
    CERTAIN = "certain"
    DECLARED = "declared"
    GUESSED = "guessed"


class SaveVerdict(NamedTuple):
    """The answer about a save (replicator.saves.recovery_rules.verdicts).

    *key*: the file that is damaged or missing. A whole or unsure save has one only if it is in doubt.
    *is_of_rank*: the save has the file that ends it, and *key* is like the file of a late rank.
    """

    state: Wholeness = Wholeness.UNSURE
    reason: str = ""
    key: str = ""
    is_of_rank: bool = False
    evidence: Evidence = Evidence.NONE

    @property
    def is_unfinished(self) -> bool:
        return self.state in (Wholeness.RUNNING, Wholeness.BROKEN)

    @property
    def lacks_end(self) -> bool:
        return self.is_unfinished and not self.is_of_rank


@dataclass
class SaveListing:
    """The names that one checkpoint has now. *entries*: its files and directories beside the other checkpoints.

    *temporary*: the files below these that have a temporary name, and are not among *files*. *evaluations*: the keys
    that readers of the checkpoint have written. *replaced_ns*: the mtime of the version before each fixed name.
    *left_out*: the keys that are not among *files* because they are open, and that hold up no save.
    *outputs*: the keys that belong to no save (replicator.saves.evidence.outputs).
    """

    numbers: tuple[int, ...] = ()
    entries: list[SavedFile] = field(default_factory=list)
    files: dict[str, SavedFile] = field(default_factory=dict)
    directories: list[SavedFile] = field(default_factory=list)
    temporary: list[SavedFile] = field(default_factory=list)
    pointers: list[SavedFile] = field(default_factory=list)
    writing: list[OpenWriter] = field(default_factory=list)
    left_out: set[str] = field(default_factory=set)
    outputs: set[str] = field(default_factory=set)
    evaluations: set[str] = field(default_factory=set)
    replaced_ns: dict[str, int] = field(default_factory=dict)

    def has_replaced(self, directories: Iterable[SavedFile]) -> bool:
        """Returns whether one of these directories was removed, and made again."""
        inos = {each.key: each.ino for each in self.directories}
        return any(each.ino and inos.get(each.key, each.ino) != each.ino for each in directories)


@dataclass(eq=False)
class Save:
    """One attempt to write a checkpoint. *written* also has files that were deleted since.

    *shape*: the sizes of its files. *checkpoint*: the save as it was when it was last complete. *problem*: why it
    is not complete. *flaw*: the same, if a format says so. *names*: all that it has had, as in a Habit. *rewrites*:
    how often each small file beside fixed names has changed while this was the newest save. *shrunk_ns*: when a file
    last lost its name. *renamed_ns*: when each small file was seen to take its name from another.
    """

    label: str
    changed_ns: int
    listing: SaveListing = field(default_factory=SaveListing)
    written: dict[str, SavedFile] = field(default_factory=dict)
    began_ns: dict[str, int] = field(default_factory=dict)
    pointers: dict[str, SavedFile] = field(default_factory=dict)
    shape: list[int] = field(default_factory=list)
    is_rewrite: bool = False
    is_complete: bool = False
    verdict: SaveVerdict = field(default_factory=SaveVerdict)
    checkpoint: WholeSave | None = None
    problem: str = ""
    doubt: str = UNSEEN  # see replicator.saves.proofs
    flaw: str = ""
    mixture: str = ""  # see replicator.saves.evidence.partial_copies
    is_flaw_foreign: bool = False  # only files unlike those of earlier saves are torn
    is_doubted: bool = False  # the judge objects
    is_spotless: bool = False  # the judge has seen all its files, and does not object
    names: Counter[str] = field(default_factory=Counter)
    named_ns: dict[str, int] = field(default_factory=dict)  # first times of its small files
    rewrites: Counter[str] = field(default_factory=Counter)
    shrunk_ns: int = 0
    renamed_ns: dict[str, int] = field(default_factory=dict)
    follows_deletion: bool = False
    habit: Habit = field(default_factory=Habit)
    is_learned: bool = False  # *names* and *habit* are up to date

    @property
    def is_committed(self) -> bool:
        """Whether it is declared, and whole."""
        return self.verdict.state is Wholeness.WHOLE

    @property
    def saved_ns(self) -> int:
        """The time of the save: a median, because jobs add files to old checkpoints."""
        files = list(self.written.values())
        files = [file for file in files if file.is_data] or files or self.listing.entries
        times = sorted(file.mtime_ns for file in files)
        return times[(len(times) - 1) // 2] if times else self.changed_ns

    @property
    def last_ns(self) -> int:
        return max((file.mtime_ns for file in self.written.values()), default=0)

    @property
    def touched_ns(self) -> int:
        """The time of its last file; without files, that of its directory."""
        return self.last_ns or self.saved_ns

    @property
    def first_ns(self) -> int:
        times = (self.began_ns.get(key, file.mtime_ns) for key, file in self.written.items())
        return min(times, default=self.saved_ns)

    @property
    def length_ns(self) -> int | None:
        """How long it took. None: an earlier keeper has seen its start, or its files were given older times."""
        length_ns = self.last_ns - self.first_ns
        if not self.began_ns or length_ns < -SAME_WRITE_NS:
            return None
        return max(0, length_ns)  # the start of a short save can be noticed after its end

    def forget(self, keys: set[str]) -> None:
        """Removes keys and names that have turned out to be no part of it."""
        self.written = {key: file for key, file in self.written.items() if key not in keys}
        self.names = Counter(
            {name: count for name, count in self.names.items() if name not in keys}
        )
        self.habit = replace(
            self.habit, names=tuple(one for one in self.habit.names if one not in keys)
        )
        if self.checkpoint is not None:
            files = tuple(file for file in self.checkpoint.files if file.key not in keys)
            self.checkpoint = (
                replace(self.checkpoint, files=files, habit=self.habit) if self.written else None
            )

    def data(self) -> list[SavedFile]:
        return [file for file in self.written.values() if file.is_data]

    def indexes(self) -> dict[str, SavedFile]:
        """Returns each index, such as .metadata. Beside fixed names, such a small file is not among *written*."""
        files = {} if self.label else self.listing.files
        return {key: one for key, one in files.items() if is_index(key)}

    def results(self) -> set[str]:
        """Returns the files that no later save needs: those of an evaluator, and small ones well after the weights."""
        evaluations = self.listing.evaluations
        weights = [file for file in self.data() if file.key not in evaluations]
        if not weights:
            return set()
        ended_ns = max(file.mtime_ns for file in weights)
        until_ns = ended_ns + max(SAME_WRITE_NS, ended_ns - self.first_ns)
        late = {key for key, file in self.written.items() if file.mtime_ns > until_ns}
        return (late | evaluations) - self.markers() if late or evaluations else set()

    def additions(self) -> list[str]:
        """Returns the files of evaluators, and those unlike its habit that have appeared since the save was whole."""
        if self.checkpoint is None or not self.habit.names:
            return []
        known, usual = {file.key for file in self.checkpoint.files}, set(self.habit.names)
        keys = [file.key for file in (*self.listing.files.values(), *self.listing.temporary)]
        known -= self.listing.evaluations
        # the job itself may add a first ema.pt
        until_ns = max((file.mtime_ns for file in self.data()), default=0) + SAME_WRITE_NS
        keys += [writer.key for writer in self.listing.writing if writer.since_ns > until_ns]
        return [
            key for key in dict.fromkeys(keys) if key not in known and role_of(key) not in usual
        ]

    def is_below(self, path: str) -> bool:
        """Returns whether all that the save has written, or is writing, lies at or below a path."""
        keys = *self.written, *(writer.key for writer in self.listing.writing)
        return all(f"{key}/".startswith(f"{path}/".lstrip("/")) for key in keys)

    def markers(self) -> set[str]:
        """Returns the final markers that this save has written, and not an earlier one under the same names."""
        first_ns = min((file.mtime_ns for file in self.written.values()), default=0)
        since_ns = max(first_ns, self.last_ns - SAME_WRITE_NS)  # the clocks of nodes differ
        keys = [
            key
            for key, file in self.listing.files.items()
            if key in self.written or file.mtime_ns >= since_ns
        ]
        markers = {key for key in keys if FINAL_MARKERS.fullmatch(key.rpartition("/")[2])}
        return markers if markers and has_final_marker(keys) else set()

    def longest_break(self) -> tuple[int, int]:
        """Returns the length and the start of the longest time in which no file of the save was open."""
        spans = sorted(
            (self.began_ns.get(key, file.mtime_ns), file.mtime_ns)
            for key, file in self.written.items()
            if file.is_data
        )
        ends = itertools.accumulate((end for _, end in spans), max)
        breaks = ((began - end, end) for end, (began, _) in zip(ends, spans[1:], strict=False))
        return max(breaks, default=(0, 0))
