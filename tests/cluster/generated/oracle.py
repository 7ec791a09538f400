"""Judges what a failure has left of a job, beside the same failure on a plain filesystem.

After a failure it forgives directories, temporary names, open files, the order of processes between two barriers, and
the end of the log. After a clean end it forgives none of these. A rule may leave out saves that the job does not load.
The other jobs of a sweep may be at other instants.
"""

import functools
import itertools
from typing import NamedTuple

from tests.cluster.generated import trees
from tests.cluster.generated.habits import MIXTURE, SAVES
from tests.cluster.generated.trees import DIRECTORY, EMPTY, LOG, SWEEP, TORN, UNREADABLE

NEVER_EXISTED = "never existed"
SILENT_MIXTURE = "silent mixture"  # and the job loads it
OLDER_THAN_WAIT = "older than its wait"
NOT_CRASH_SAFE = "crash-safe, but does not resume"
WORSE_THAN_PLAIN = "resumes only without ckptfs"
UNCOMMITTED = "has `commit`, but does not resume"
BAD_LOG = "bad log"
TAKES_WHOLE_FILE = "takes a whole file that breaks no save"
LOCK_RETURNS = "a removed lock returns"
UNLOCK_S = 15  # for the removal of a lock to reach a store that has the save


class Judgement(NamedTuple):
    """*differences*: the paths that differ from the nearest state that has existed."""

    faults: list[str]
    saves: int
    loads: int | str
    loads_without_ckptfs: int | str
    differences: list[str]


class StateOracle:
    def __init__(self, script):
        self._script, self._habits = script, script.habits
        self.states = list(itertools.accumulate(script.calls, trees.after, initial={}))

    def identify(self, found):
        """Returns the tree of a result of `read_directory`, or of the objects in a bucket."""
        tree = {}
        for path, data in found.items():
            if not path.startswith(".ckptfs-"):
                is_file = isinstance(data, bytes) and path != LOG
                tree[path] = self._contents_of(data) if is_file else data
                tree |= {path[: at + 1]: DIRECTORY for at, one in enumerate(path) if one == "/"}
        return tree

    def _contents_of(self, data):
        written = (
            call.argument for call in self._script.calls if call.kind in ("close", "symlink")
        )
        similar = (one for one in written if one.text.encode() in data[: trees.HEAD_BYTES])
        return next((one for one in similar if one.as_bytes() == data), TORN) if data else EMPTY

    def _possible(self, done):
        """Yields each state up to a number of calls, with that number; also for other timings of the processes."""
        yield from enumerate(self.states[: done + 1])
        start = 0
        for phase, group in itertools.groupby(self._script.calls[:done], lambda call: call.phase):
            calls = list(group)
            if phase and self._script.processes > 1:
                states = [self.states[start]]
                for process in range(self._script.processes):
                    own = [call for call in calls if call.process == process]
                    paths = (itertools.accumulate(own, trees.after, initial=one) for one in states)
                    states = list(itertools.chain.from_iterable(paths))
                yield from ((start, state) for state in states)
            start += len(calls)

    @functools.cached_property
    def is_crash_safe(self):
        """Whether the job resumes from its last finished save on a plain filesystem, wherever it dies."""
        return all(self._resumes(*one) for one in self._possible(self._script.ends[-1]))

    def _resumes(self, done, tree):
        loads = self._habits.load(tree)
        return isinstance(loads, int) and loads >= self._script.saves_after(done)

    def _skipped(self, tree):
        """Returns the paths of the saves that a rule may have left out. No part of such a save is there."""
        habits, paths = self._habits, set()
        if habits.persist != "always" and habits.layout in ("directories", "files"):
            for save in range(1, SAVES):
                label = habits.label(save)
                files = {*habits.files(save), habits.marker_of(label)}
                if files.isdisjoint(tree):
                    paths.update(files, trees.below(self.states[-1], habits.home + label))
        return paths

    def _differences(self, state, tree, forgiven, *, is_exact):
        for path in sorted((state.keys() | tree.keys()) - forgiven):
            wanted, found = state.get(path), tree.get(path)
            if isinstance(wanted, trees.BeingWritten) and found in (
                *wanted,
                TORN,
                EMPTY,
                UNREADABLE,
            ):
                continue
            is_passing = path.endswith("/") or self._habits.temporary in path
            is_passing |= path.startswith(SWEEP)
            if wanted != found and (is_exact or not is_passing):
                yield path

    def _must_stay(self, done):
        """Returns the whole best files after some calls, and a final save without a `commit` that it could lack."""
        files = self.states[done].items()
        whole = {path: one for path, one in files if type(one) is trees.Contents}
        best = {path: one for path, one in whole.items() if one.text.startswith("best")}
        best = {path: one for path, one in best.items() if self._habits.temporary not in path}
        is_final = done == self._script.stop and not self._habits.has_commit
        return best | (self._script.final if is_final else {})

    def _returned_locks(self, tree, done, has_lost_files):
        """Returns the locks that the job has removed. If files were lost, then long enough before that."""
        script, habits = self._script, self._habits
        wait_s = 2 * habits.lock_s[1] + UNLOCK_S + 2 * habits.upload * script.pause_s
        since_s = script.fails_at_s - wait_s if has_lost_files else script.fails_at_s
        first = min(done, sum(call.at_s <= since_s for call in script.calls))
        held = {path for state in self.states[first : done + 2] for path in state}
        return self._locks & tree.keys() - held

    @functools.cached_property
    def _locks(self):
        paths = map(self._habits.lock_of, range(1, SAVES + 1) if self._habits.lock else ())
        return {path + "/" * (self._habits.lock == "directory") for path in paths}

    def judge(self, tree, done, *, has_lost_files=True):
        """*done*: the calls that have returned; the next may have run. All calls mean a clean end."""
        script, load = self._script, self._habits.load
        has_ended, forgiven = done == len(script.calls), {LOG, *self._skipped(tree)}
        forgiven |= set() if has_ended else self._locks
        staying = {} if has_lost_files else self._must_stay(done)
        taken = [path for path, contents in staying.items() if tree.get(path) != contents]
        if staying:  # then an older best file may return or not
            forgiven |= {
                path for state in self.states[: done + 1] for path in state if "best" in path
            }
        states = [(done, self.states[done])] if has_ended else self._possible(done + 1)
        differences, at = min(
            (
                (list(self._differences(one, tree, forgiven, is_exact=has_ended)), at)
                for at, one in states
            ),
            key=lambda nearest: (len(nearest[0]), -nearest[1]),
        )
        waited = max((n for n in range(done) if script.calls[n].kind == "wait"), default=0)
        loads, plain = load(tree), load(self.states[done])
        is_old = isinstance(loads, int) and loads < script.saves_after(waited)
        # before the third save, a slow store may have no whole one
        starts_anew = loads == 0 != plain and any(
            getattr(one, "save", 0) >= 3 for one in tree.values()
        )
        fails = not (has_ended or script.final) and (
            isinstance(loads, str) or is_old or starts_anew
        )
        lines = b"".join(call.argument for call in script.calls if call.kind == "log")
        log = tree.get(LOG, b"")
        faults = {
            NEVER_EXISTED: differences,
            SILENT_MIXTURE: differences and loads == MIXTURE,
            OLDER_THAN_WAIT: (is_old and loads != plain) or (not differences and at < waited),
            NOT_CRASH_SAFE: fails and self.is_crash_safe,
            WORSE_THAN_PLAIN: fails and self._resumes(done, self.states[done]),
            UNCOMMITTED: fails and self._habits.has_commit,
            TAKES_WHOLE_FILE: taken,
            LOCK_RETURNS: loads == plain and self._returned_locks(tree, done, has_lost_files),
            BAD_LOG: log != lines if has_ended else log != UNREADABLE and not lines.startswith(log),
        }
        found = [fault for fault, applies in faults.items() if applies]
        return Judgement(found, script.saves_after(done), loads, plain, differences)
