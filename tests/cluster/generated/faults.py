"""Names the faults of a recovery, and sorts them into the rows of the table that kills.py prints."""

from tests.cluster.generated.habits import ERROR, MIXTURE
from tests.cluster.generated.oracle import LOCK_RETURNS, NEVER_EXISTED, TAKES_WHOLE_FILE

NO_RESUME = "does not resume"
MADE_WORSE, SAVE_LOST, OTHERS_WORK = "made worse", "loses a finished save", "undoes another job"
MISNAMED = "names a save that does not load"
LOCK_STAYS = "leaves the lock of an undone save"
WHOLE_UNDONE, BROKEN_ACCEPTED = "undoes a whole save", "accepts a broken save"
OUTPUT_LOST, DELETED_RETURNS = "loses a finished output", "a deleted checkpoint returns"
SIBLING_STUCK = "an independent job does not resume"

HARMS = {
    "finished saves or outputs lost or moved": {
        SAVE_LOST,
        OUTPUT_LOST,
        TAKES_WHOLE_FILE,
        OTHERS_WORK,
        WHOLE_UNDONE,
    },
    "states that never existed": {NEVER_EXISTED},
    "worse than the bare directory": {MADE_WORSE, DELETED_RETURNS, LOCK_RETURNS},
    "independent jobs that do not resume": {SIBLING_STUCK},
}
DECLARED_STUCK = "declared jobs that do not resume"
UNDECLARED_STUCK = "undeclared jobs that do not resume (for information)"
ROWS = *HARMS, DECLARED_STUCK, UNDECLARED_STUCK


def rows_of(faults, *, is_declared):
    """Returns the rows in which one kill counts."""
    rows = [row for row, harms in HARMS.items() if not harms.isdisjoint(faults)]
    return rows + [DECLARED_STUCK if is_declared else UNDECLARED_STUCK] * (NO_RESUME in faults)


def resumes(loads):
    return isinstance(loads, int) and loads > 0


def faults_of(judgement):
    """Compares the save that loads with that of the plain directory. An error is better than a mixture."""
    loads, plain = judgement.loads, judgement.loads_without_ckptfs
    faults = {
        NO_RESUME: not resumes(loads),
        MADE_WORSE: (resumes(plain) and not resumes(loads))
        or (plain == ERROR and loads in (MIXTURE, 0)),
        SAVE_LOST: resumes(plain) and resumes(loads) and loads < min(plain, judgement.saves),
        NEVER_EXISTED: NEVER_EXISTED in judgement.faults,
        TAKES_WHOLE_FILE: TAKES_WHOLE_FILE in judgement.faults,
        LOCK_RETURNS: LOCK_RETURNS in judgement.faults,
    }
    return [fault for fault, applies in faults.items() if applies]
