"""Which files a recovery brings back, and which it sets aside."""

from replicator.saves.recovery_rules.by_names import Aftermath, plan_recovery
from replicator.saves.recovery_rules.undo import UndoRefusal
from tests.fs.checkpoints.scripted import Script


def plan(script, lost=(), *, is_interrupted=True, begun_ns=0):
    """Returns the versions that return by key, and the keys that move aside. *lost*: versions."""
    damage = Aftermath(
        lambda file: file.version in lost,
        lambda checkpoint: not any(file.version in lost for file in checkpoint.files),
        lambda checkpoint: tuple(map(int, checkpoint.label.split("_")[1:])),
        lambda save: is_interrupted,
        begun_ns=begun_ns,
    )
    changes = plan_recovery(script.history, script.recorded, script.trackers, damage)
    if isinstance(changes, UndoRefusal):
        assert changes.reason
        return None
    return (
        {file.key: file.version for file, _ in changes.restored},
        [entry.key for entry in changes.aside],
    )


def two_steps():
    script = Script()
    script.save("step_1/a.pt", "step_1/b.pt")
    script.save("step_2/a.pt", "step_2/b.pt")
    return script


def test_whole_newest_checkpoint_needs_no_change():
    assert plan(two_steps()) is None
    assert plan(two_steps(), lost={1}) is None


def test_nothing_changes_without_a_whole_checkpoint():
    assert plan(two_steps(), lost={1, 3}) is None


def test_deleted_checkpoint_replaces_one_with_a_lost_file():
    script = two_steps()
    del script.listings["step_1"]
    script.wait(1)
    assert plan(script, lost={4}) == ({"step_1/a.pt": 1, "step_1/b.pt": 2}, ["step_2/"])


def test_unfinished_save_moves_only_if_it_went_on_and_was_hit():
    script = two_steps()
    script.write("step_3/a.pt")
    begun_ns = script.listings["step_3"].files["step_3/a.pt"].mtime_ns
    assert plan(script, begun_ns=begun_ns) == ({}, ["step_3/"])
    assert plan(script, begun_ns=begun_ns, is_interrupted=False) is None
    assert plan(script) is None


def test_pointer_returns_with_its_checkpoint():
    script = Script()
    for label in ("step_1", "step_2"):
        script.write(f"{label}/a.pt")
        script.point_to(label)
    assert plan(script, lost={3}) == ({"latest": 2}, ["step_2/"])


def test_fixed_names_return_together():
    script = Script(is_fixed=True)
    script.save("a.pt", "b.pt")
    script.save("a.pt", "b.pt")
    assert plan(script, lost={4}) == ({"a.pt": 1, "b.pt": 2}, [])


def test_file_that_a_running_job_truncated_is_not_lost():
    script = Script(is_fixed=True)
    script.save("a.pt")
    script.save("a.pt")
    script.open("a.pt")
    assert plan(script, lost={2}, is_interrupted=False) is None
