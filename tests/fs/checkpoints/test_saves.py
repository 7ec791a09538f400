"""Which saves count as complete."""

import random

import pytest

from fs.checkpoints.saves import PATIENCE_NS, REMEMBERED
from tests.fs.checkpoints.scripted import LARGE, SETTLE_S, Script, saved_file

PATIENCE_S = PATIENCE_NS // 10**9


@pytest.fixture
def script():
    script = Script()
    script.save("step_1/a.pt", "step_1/b.pt")
    return script


def test_first_save_needs_a_pause_with_live_writers():
    script = Script()
    script.write("step_1/a.pt")
    script.is_silent = True
    script.wait(PATIENCE_S)
    assert script.labels() == []
    script.is_silent = False
    script.wait(0)
    assert script.labels() == ["step_1"]


def test_final_marker_completes_a_first_save_at_once():
    script = Script()
    script.write("step_1/__0_0.distcp", "step_1/.metadata")
    assert script.labels() == ["step_1"]


def test_save_waits_for_a_late_rank(script):
    script.save("step_2/a.pt")
    assert script.labels() == ["step_1"]
    script.write("step_2/b.pt")
    assert script.labels() == ["step_2", "step_1"]


def test_open_file_keeps_a_save_incomplete(script):
    script.open("step_2/c.pt")
    script.save("step_2/a.pt", "step_2/b.pt")
    assert script.labels() == ["step_1"]


def test_file_that_is_cut_off_is_never_accepted(script):
    script.write("step_2/a.pt", "step_2/b.pt", verdict="it is truncated")
    script.point_to("step_2")
    script.wait(PATIENCE_S)
    assert script.labels() == ["step_1"]


def test_smaller_shape_counts_when_seen_twice(script):
    script.save("step_2/a.pt")
    script.save("step_3/a.pt")
    assert script.labels() == ["step_3", "step_1"]


def test_remains_of_a_crash_confirm_no_shape(script):
    script.write("step_2/a.pt", size=LARGE // 2, verdict="it is truncated")
    script.save("step_3/a.pt")
    assert script.labels() == ["step_1"]


def test_second_attempt_at_a_step_confirms_no_shape(script):
    script.save("step_2/a.pt")
    script.save("step_2/a.pt")
    assert script.labels() == ["step_1"]


def test_save_needs_its_pointer_until_the_job_does_without(script):
    script.point_to("step_1")
    script.save("step_2/a.pt", "step_2/b.pt")
    script.wait(PATIENCE_S)
    assert script.labels() == ["step_1"]
    script.write("step_3/a.pt", "step_3/b.pt")
    assert script.labels() == ["step_3", "step_1"]


def test_pointer_confirms_a_smaller_save(script):
    script.write("step_2/a.pt")
    script.point_to("step_2")
    assert script.labels() == ["step_2", "step_1"]


def test_history_of_a_long_run_is_bounded(script):
    for step in range(2, 30):
        script.write(f"step_{step}/a.pt", f"step_{step}/b.pt")
        del script.listings[f"step_{step - 1}"]
    assert len(script.history.saves) <= REMEMBERED + 2


@pytest.mark.parametrize("seed", range(10))
def test_fixed_names_are_recorded_save_by_save(seed):
    rng, script = random.Random(seed), Script(is_fixed=True)
    keys = [f"rank{rank}.pt" for rank in range(rng.randint(1, 5))]
    script.save(*keys)
    for _ in range(6):
        script.write(*rng.sample(keys, len(keys)))
        script.wait(rng.uniform(5, 100))
    saves = [{(version - 1) // len(keys) for version in each} for each in script.versions()]
    assert saves == [{number} for number in range(7)]


def test_fixed_names_wait_for_their_own_marker():
    script = Script(is_fixed=True)
    for _ in range(2):
        script.write("__0_0.distcp")
        script.write(".metadata", size=100)
        script.wait(200)
    assert script.versions() == [[2, 1], [4, 3]]
    assert script.recorded[-1].carried == ()


def test_crashed_save_does_not_join_the_next_one():
    script = Script(is_fixed=True)
    script.save("a.pt", "b.pt")
    script.save("a.pt")
    script.save("b.pt", "a.pt")
    assert script.versions() == [[1, 2], [5, 4]]


def test_new_keeper_does_not_join_two_saves_that_it_missed():
    script = Script(is_fixed=True)
    script.save("a.pt", "b.pt")
    for key, version, after_s in (("b.pt", 4, 0), ("a.pt", 5, 80)):
        script.listings[""].files[key] = saved_file(key, version, at_s=script.now_s + after_s)
    script.wait(90)
    script.wait(SETTLE_S - 1)
    assert script.versions() == [[1, 2]]


def test_limit_half_a_save_counts_after_ten_minutes():
    script = Script(is_fixed=True)
    script.save("a.pt", "b.pt")
    script.write("a.pt")
    script.wait(PATIENCE_S - SETTLE_S)
    assert script.versions() == [[1, 2]]
    script.wait(SETTLE_S)
    assert script.versions() == [[1, 2], [3, 2]]


def test_limit_nearly_whole_file_of_unknown_format_counts(script):
    script.write("step_2/a.pt", "step_2/b.pt", size=LARGE - 1000)
    assert script.labels() == ["step_2", "step_1"]


def test_wait_protects_fixed_names_whose_first_save_was_missed():
    """Seen out of step: b.pt of save 1, then both files of save 2."""
    script = Script(is_fixed=True)
    script.write("b.pt", "a.pt", "b.pt")
    assert script.versions() == []
    script.accept()
    assert script.versions() == [[2, 3]]
    script.write("a.pt")
    script.accept()
    assert script.versions() == [[2, 3]]  # half a save replaces no checkpoint
    script.save("b.pt")
    assert script.versions() == [[2, 3], [4, 5]]
