"""Each save of DeepSpeed overwrites zero_to_fp32.py, between the shards and `latest`."""

import pytest

from fs.checkpoints.names import recognise
from fs.writers.writes import NODE_LOST, SECOND_NS
from replicator.saves.recovery_rules.comparison import Facts
from replicator.saves.recovery_rules.jobs import job_of
from replicator.saves.recovery_rules.last_save import decide
from replicator.saves.recovery_rules.undo import Scene, plan_undo
from tests.replicator.saves.recovery_rules.replay import Call, Pace, Replay
from tests.replicator.saves.recovery_rules.test_undo_plan import file_of

SHARD = "run/global_step{}/zero_pp_rank_{}_mp_rank_00_optim_states.pt"


@pytest.mark.parametrize("between_saves_s", [0.3, 0.1])
def test_torn_shard_is_undone_after_an_early_pointer(between_saves_s):
    """Version 0.17 writes `latest` without a barrier. Here the script follows the shards after 0.2 s."""
    replay = Replay(Pace(0))

    def write(rank, key, size, pause_s=0, *, closes=True):
        replay.now_ns += int(pause_s * SECOND_NS)
        call = Call(rank, "open", key, size=size)
        replay.save([call, call._replace(name="close")] if closes else [call])

    for step in (1, 2, 3):
        write(1, SHARD.format(step, 1), 8 << 20, between_saves_s, closes=step < 3)
        write(0, SHARD.format(step, 0), 8 << 20)
        write(0, "run/zero_to_fp32.py", 40_000, 0.2)
        write(0, "run/latest", 12)
    writers = replay.end(NODE_LOST, 1)
    decision = decide(job_of(writers[0, 0], writers, recognise), Facts({}, set()))
    keys = {SHARD.format(3, 0), SHARD.format(3, 1), "run/zero_to_fp32.py", "run/latest"}
    assert sorted(change.key for change in decision.writes) == sorted(keys)
    versions = [file_of(write, number) for number, write in enumerate(replay.writes)]
    now = {file.key: file for file in versions}
    scene = Scene(now, {}, [], [], [], lambda file: False, lambda file: None, recognise, versions)
    plan = plan_undo(decision, scene)
    assert {file.key for file in (*plan.aside, *dict(plan.restored))} == keys
