"""Judges each job of a workload beside the same failure in a bare directory, which loses no file.

The files of a job must show a state that it went through, in the true order of its calls. The exceptions:
- Directories and temporary names do not count. An open file may be old, new or torn, and may be moved away.
- The result of a validation may stay although it is later.
- A save that is older than the one that loads may stay deleted, if the job has rotated it away.
- After the loss of a node, a file may give an error.
"""

from tests.cluster.generated.faults import (
    DELETED_RETURNS,
    MADE_WORSE,
    NO_RESUME,
    OUTPUT_LOST,
    SAVE_LOST,
    SIBLING_STUCK,
    resumes,
)
from tests.cluster.generated.habits import ERROR, MIXTURE
from tests.cluster.generated.oracle import NEVER_EXISTED, StateOracle
from tests.cluster.generated.trees import UNREADABLE, BeingWritten

VALIDATION = "preds_"


class WorkloadOracle(StateOracle):
    def faults(self, tree, lost):
        """Returns the faults of all jobs. *lost*: the paths of closed files that may have had no copy."""
        script = self._script
        plain = self.states[script.stop]
        finished = (path for path, one in script.outputs.items() if plain.get(path) == one)
        faults = {OUTPUT_LOST for path in finished if tree.get(path) != plain[path]}
        last_call_s = script.calls[script.stop - 1].at_s
        for job in script.jobs:
            if job.span_s[0] < last_call_s <= job.span_s[1]:
                faults.update(self._faults_of(job, tree, plain, lost))
        return sorted(faults)

    def _faults_of(self, job, tree, plain, lost):
        script, loads, bare = self._script, job.load(tree), job.load(plain)
        finished = sum(end_s <= script.fails_at_s for end_s in job.ends_s)
        has_lost = any(path.startswith(job.top) for path in lost)
        # With lost files, the job may have to go back by one save. No copy takes as long as a pause.
        is_hit = has_lost and any(getattr(plain[path], "save", 0) in (0, finished) for path in lost)
        safe = finished - is_hit
        kept = (path for habits in job.savers for path in habits.files(safe) if safe > 0)
        is_taken = any(
            getattr(plain.get(path), "save", 0) == safe and tree.get(path) != plain[path]
            for path in kept
        )
        is_excused = (loads == ERROR and script.loses_node) or (is_hit and loads == safe == 0)
        is_stuck = finished and not job.is_finished and not resumes(loads)
        faults = {
            SAVE_LOST: is_taken or (resumes(loads) and loads < safe and loads != bare),
            NEVER_EXISTED: not self._has_existed(job, tree, plain, loads),
            MADE_WORSE: (resumes(bare) and not resumes(loads) and not is_excused)
            or (loads == MIXTURE and bare != MIXTURE)
            or (loads == 0 and bare != 0 and safe > 0),
            DELETED_RETURNS: any(
                one in job.deleted and plain.get(path) != one for path, one in tree.items()
            ),
            # Only a first save has no predecessor that could stand in for its lost file.
            SIBLING_STUCK: is_stuck and job.top and safe > 0,
            NO_RESUME: is_stuck and not job.top,
        }
        return [fault for fault, applies in faults.items() if applies]

    def _has_existed(self, job, tree, plain, loads):
        script, paths = self._script, {path for state in self.states for path in state}
        forgiven = {path for path in paths if not path.startswith(job.top)}
        for path in paths:
            now, bare = tree.get(path), plain.get(path)
            is_result = VALIDATION in path and now is not None and now == bare
            if is_result or (now == UNREADABLE and script.loses_node):
                forgiven.add(path)
        for habits in job.savers if resumes(loads) else ():
            for save in range(1, loads):
                old = {*habits.files(save), habits.marker_of(habits.label(save))}
                forgiven |= old - tree.keys() - plain.keys()
        moved = {path for path, one in plain.items() if isinstance(one, BeingWritten)} - tree.keys()
        if not any(self._differences(plain, tree, forgiven | moved, is_exact=False)):
            return True
        return any(
            not any(self._differences(state, tree, forgiven, is_exact=False))
            for state in reversed(self.states[: script.stop])
        )
