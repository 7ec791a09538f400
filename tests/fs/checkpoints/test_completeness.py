"""Tests of fs.checkpoints.completeness."""

from fs.checkpoints.completeness import covers, has_final_marker, objection, shortfall

MIB = 1 << 20


def test_all_directories_of_a_checkpoint_can_object():
    keys = [f"step_1/actor/model_world_size_4_rank_{rank}.pt" for rank in range(4)]
    assert not objection(keys)
    assert objection(["step_1/data.pt", *keys[:2]]).startswith("actor: there are only 2 of 4")
    assert "TensorFlow" in objection(["ckpt-1.data-00000-of-00001"])
    assert "NeMo" in objection(["step=1/weights/a", "step=1-unfinished"])


def test_only_a_marker_of_the_whole_save_is_final():
    assert has_final_marker(["r/step_1/.metadata", "r/step_1/__0_0.distcp"])
    assert has_final_marker(["checkpoint-1/trainer_state.json", "checkpoint-1/global_step1/a"])
    assert not has_final_marker(["r/step_1/model/.metadata", "r/step_1/model/__0_0.distcp"])
    assert not has_final_marker(["r/rank_0/step_1/.metadata"])
    assert not has_final_marker([])


def test_a_save_covers_one_with_as_many_files_as_large():
    assert covers([3, MIB - 64, 2 * MIB], [2 * MIB, MIB, 900])
    assert not covers([3 * MIB], [MIB, MIB])
    assert not covers([MIB, MIB // 2], [MIB, MIB])
    assert not covers([MIB, 0], [MIB, 1])


def test_missing_ranks_differ_from_resharding():
    def ranks(count, size=MIB):
        return {f"rank_{rank}": size for rank in range(count)}

    before = {"step_1": ranks(256), "step_2": ranks(256)}
    assert "only 255 of the 256" in shortfall(ranks(255), before, is_confirmed=False)
    assert "rank_7 is smaller" in shortfall(ranks(256) | {"rank_7": 5}, before, is_confirmed=False)
    assert not shortfall(ranks(255), before, is_confirmed=True)
    assert not shortfall(ranks(128, 2 * MIB), before, is_confirmed=False)
    assert not shortfall(ranks(4), before | {"step_2": ranks(4)}, is_confirmed=False)
