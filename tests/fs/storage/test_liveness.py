"""Properties of the judge of owners, on generated evidence and generated histories."""

import math
import random

import pytest

from fs import safety_times as times
from fs.storage import liveness
from fs.storage.liveness import Life, LifeEvidence, NodeCounts, Silence, judge_life

# each limit, the slowest sign of life that it judges, and the error of a clock that it must bear
USES = [
    (liveness.EXPIRY, times.VALID_S, times.CLOCK_SKEW_S),
    (liveness.NEXT_JOB, times.JOB_RENEW_S, 3600),
    (liveness.LOGIN_JOB, times.RENEW_S, 3600),
    (liveness.LOGIN_MOUNT, times.RENEW_S, 3600),
    (liveness.LOGIN_START, 2 * times.BEAT_S, 3600),
    (liveness.GLANCE, times.RENEW_S, 0),
]


@pytest.mark.parametrize(("limit", "period_s", "max_skew_s"), USES)
def test_owner_is_given_up_only_after_its_death_and_in_time(limit, period_s, max_skew_s):
    for seed in range(60):
        chance, silence = random.Random(seed), Silence()
        skew_s, death_s = chance.uniform(-max_skew_s, max_skew_s), chance.uniform(100, 300)
        now_s, life = chance.uniform(0, 100), Life.LIVE
        while life is Life.LIVE:
            assert now_s < death_s + limit.total_s + times.LOOK_S, seed
            now_s += chance.uniform(0, times.LOOK_S)
            sign_s = min(now_s, death_s) // period_s * period_s + skew_s
            life = judge_life(LifeEvidence(now_s - sign_s, silence.look(sign_s, now_s)), limit)
        assert life is Life.SILENT and now_s > death_s, seed


def test_time_proves_nothing_and_revives_nobody():
    lives = set()
    for seed in range(3000):
        chance = random.Random(seed)
        limit, nodes = chance.choice(USES)[0], NodeCounts(*chance.choices(range(3), k=3))
        facts = LifeEvidence(0, 0, chance.random() < 0.1, chance.random() < 0.3, nodes)
        early = facts._replace(age_s=chance.uniform(-99, 200), watched_s=chance.uniform(0, 60))
        late = early._replace(age_s=early.age_s + 9, watched_s=early.watched_s + 9)
        lives.add(life := judge_life(early, limit))
        assert (life is Life.ENDED) == (judge_life(facts) is Life.ENDED), seed
        assert life in (Life.LIVE, judge_life(late, limit)), seed
        assert not (facts.exists and life is Life.SILENT), seed
        could_work = nodes.answering or nodes.silent > sum(nodes) / 2 or not sum(nodes)
        assert (life is Life.ENDED) == (facts.has_left or not could_work), seed
    assert lives == set(Life)


def test_outage_of_the_store_is_no_silence():
    silence = Silence()
    silence.look("sign", 0)
    assert judge_life(LifeEvidence(600, silence.look("sign", 600)), liveness.NEXT_JOB) is Life.LIVE
    assert silence.broken_s == -math.inf
    # nor is a sign fresh that may have come at any time of an outage
    assert (silence.look("new", 1200), silence.broken_s) == (0, 600)
