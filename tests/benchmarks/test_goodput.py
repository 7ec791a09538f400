"""The plan and the arithmetic of the goodput benchmark."""

import random

import pytest

from tests.benchmarks.goodput import model


def sample(interval_s, stall_s, lost_s, restart_s, phase=0.5):
    parts = dict.fromkeys(("end_s", "start_s", "import_s", "load_s"), restart_s / 4)
    head = model.Case("node", "save", "equal"), model.Scale(), interval_s, phase
    return model.Sample(*head, [stall_s], [99], lost_s, queued_s=99, read_bytes=0, **parts)


def test_each_part_of_the_interval_gets_one_failure():
    for count in range(1, 30):
        failures = model.plan_failures(count, count)
        assert sorted(int(phase * count) for phase, _ in failures) == list(range(count))
        assert failures == model.plan_failures(count, count) != model.plan_failures(0, count)


@pytest.mark.parametrize(("interval_s", "stall_s"), [(30, 20), (30, 0.5), (8, 0.1)])
def test_goodput_equals_that_of_a_simulated_job(interval_s, stall_s):
    rng, samples, kept_s, total_s = random.Random(0), [], 0, 0
    for _ in range(2000):
        life_s, restart_s = rng.uniform(300, 900), rng.uniform(10, 50)
        saves, rest_s = divmod(life_s - restart_s, interval_s + stall_s)
        samples.append(sample(interval_s, stall_s, min(rest_s, interval_s), restart_s))
        kept_s, total_s = kept_s + saves * interval_s, total_s + life_s
    assert model.summarise(samples, [])["goodput"] == pytest.approx(kept_s / total_s, abs=0.012)


def test_ratios_need_the_same_failures():
    ours = [sample(30, 0, 10, 20)]
    assert model.summarise(ours, [sample(30, 0, 40, 20)])["ratio"] == 0.5
    assert model.summarise(ours, [sample(30, 0, 40, 20, phase=0.1)])["ratio"] is None


def test_cases_are_combinations_of_known_words():
    cases = model.parse_cases("cleared:async,run+save:best")
    assert list(map(str, cases)) == ["node:async:best", "cleared:run+save:best"]
    for text in ("node", "node:run:best", "node:save:"):
        with pytest.raises(ValueError, match=text):
            model.parse_cases(text)
