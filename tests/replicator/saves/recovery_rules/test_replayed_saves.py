"""Stops the recorded saves of real libraries at every call. The directory must then show one whole save,
or a save that stays in doubt.
"""

import signal

import pytest

from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.kinds import SMALL_BYTES
from fs.checkpoints.names import recognise
from fs.writers.writes import NODE_LOST
from replicator.saves.recovery_rules.comparison import Facts
from replicator.saves.recovery_rules.jobs import job_of
from replicator.saves.recovery_rules.last_save import decide
from tests.replicator.saves.recovery_rules.replay import Pace, Replay, recordings, with_slow_rank

JOBS = recordings()
EXCEPTION = 1 << 8
PACES = {
    "quick": Pace(12),
    "frequent": Pace(0.5),
    "large files": Pace(600, write_s=20),
    "gaps": Pace(12, gap_s=5),
    "long gaps": Pace(1800, gap_s=60, write_s=2),
    "slow rank": Pace(30, late_s=45),
}
pytestmark = pytest.mark.parametrize("name", JOBS)


def replayed(pace, saves):
    replay = Replay(PACES[pace])
    for calls in saves:
        replay.save(calls)
    return replay


def decision_after(replay, status, after_s=0.1, lost=None):
    """Ends a job. A format shows that a large file is cut off. *lost*: a change whose file has no copy."""
    cut = {key: write for key, write in replay.new_files().items() if write.is_open}
    for key, write in cut.items() if status == EXCEPTION else ():
        replay.close(key, write.size)
    writers = replay.end(status, after_s)
    job = job_of(writers[0, 0], writers, recognise)
    writes = [write for save in job.saves for write in save.writes]
    torn_ns = {write.began_ns for write in cut.values() if write.size > SMALL_BYTES}
    verdicts = {
        one: FileVerdict("it is cut off", True) for one in writes if one.began_ns in torn_ns
    }
    return decide(
        job, Facts(verdicts, {one for one in writes if lost and one.began_ns == lost.began_ns})
    )


def mistake(before, stopped, finished, status, lost=None):
    """Returns what is wrong after the death of a job. The replays are before, in and after its last save."""
    wanted = finished.new_files()
    begun = {key: write for key, write in stopped.new_files().items() if key in wanted}
    lacking = {key for key in wanted if key not in begun or begun[key].is_open}
    removed = before.new_files().keys() - stopped.files.keys()
    is_torn = any(write.is_open and write.size > SMALL_BYTES for write in begun.values())
    decision = decision_after(stopped, status, lost=lost)
    if not decision.writes:
        if decision.is_doubt and lacking and not (lost or is_torn):
            return ""
        if status == EXCEPTION:  # a job that ends in order may save less on purpose
            lacking = {key for key in lacking if wanted[key].size > SMALL_BYTES}
        return f"stays without {sorted(lacking)}" if lost or (lacking and begun) else ""
    if not (lacking or lost):
        return f"undoes a whole save: {decision.reason}"
    if early := [one.key for one in decision.writes if one.began_ns < stopped.save_began_ns]:
        return f"undoes {early} of an earlier save"
    undone = {key for write in decision.writes for key in (write.key, write.source)}
    left = {*begun, *removed} - undone
    if undone - {""} == {"run/last.ckpt"}:  # Lightning's epoch=N.ckpt is whole without its twin
        left = {key for key in left if key in lacking or not key.startswith("run/epoch=")}
    return f"undoes half a save, without {sorted(left)}" if left else ""


@pytest.mark.parametrize("number", [*(pytest.param(n, marks=pytest.mark.long) for n in (2, 3)), 4])
@pytest.mark.parametrize("status", [signal.SIGKILL, EXCEPTION], ids=["kill", "exception"])
def test_a_death_at_any_call_leaves_a_whole_save_or_a_doubt(name, status, number):
    mistakes = []
    for pace in PACES:
        *earlier, last = JOBS[name][:number]
        last = with_slow_rank(last) if pace == "slow rank" else last
        before, finished = replayed(pace, earlier), replayed(pace, [*earlier, last])
        for count, call in enumerate(last, 1):
            stopped = replayed(pace, [*earlier, last[:count]])
            # One save does not show that its late file is no export, nor how the next one begins.
            has_weights = any(
                one.is_data for key, one in stopped.new_files().items() if key in finished.files
            )
            may_stay = number == 2 and (PACES[pace].gap_s or not has_weights)
            text = mistake(before, stopped, finished, status)
            if text and not (may_stay and text.startswith("stays")):
                mistakes.append(f"{pace}, after {call.name} {call.key}: {text}")
    assert not mistakes, "\n".join(mistakes)


def test_any_lost_file_takes_its_whole_save_along(name):
    for pace in PACES:
        before, finished = replayed(pace, JOBS[name][:-1]), replayed(pace, JOBS[name])
        for key, write in finished.new_files().items():
            assert not mistake(before, finished, finished, NODE_LOST, write), (pace, key)


def test_a_death_between_saves_changes_nothing(name):
    for pace in PACES:
        for number in (1, 2, 3, 4):
            replay = replayed(pace, JOBS[name][:number])
            for status in (signal.SIGKILL, signal.SIGTERM, EXCEPTION, NODE_LOST):
                decision = decision_after(replay, status, 3)
                assert not (decision.writes or decision.is_doubt), (pace, number, status)


def test_a_job_that_ends_well_keeps_a_smaller_save(name):
    *earlier, last = JOBS[name]
    for count in range(len(last)):
        replay = replayed("quick", [*earlier, last[:count]])
        if not any(write.is_open for write in replay.writes):
            assert not decision_after(replay, 0).writes, last[count]
