"""A long backlog of checkpoints takes few rounds of uploads, and the newest checkpoint still goes first."""

from fs.policy.rules import Policy
from fs.policy.series import Series

RULE = Policy([]).rule_for("run/step_1")


def next_round(series, waiting):
    series.review(RULE, 1, retry_now=False, is_busy=waiting.__contains__, is_whole=bool)
    chosen = {seen.name for seen in series.groups if seen.chosen} & waiting
    waiting -= chosen
    return chosen


def test_a_backlog_is_planned_a_few_times_and_not_once_for_each():
    series, names = Series(), [f"step_{step}" for step in range(1000)]
    for name in names:
        series.record_save(RULE, name, 1)
    waiting, planned = set(names), 0
    assert next_round(series, waiting) == {"step_999"}
    assert next_round(series, waiting) == set(names[875:999])
    series.record_save(RULE, "step_1000", 1)
    waiting.add("step_1000")
    assert next_round(series, waiting) == {"step_1000"}
    while waiting:
        planned += len(waiting)
        assert next_round(series, waiting)
    assert planned < 10 * len(names)
