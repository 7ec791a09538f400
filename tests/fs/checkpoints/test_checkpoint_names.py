"""Tests of fs.checkpoints.names with the names that frameworks use."""

import random
import re

import pytest

from fs.checkpoints.names import (
    Lessons,
    guess,
    has_temporary,
    is_staged,
    newest_first,
    recognise,
    series_by_stem,
)
from fs.checkpoints.vocabulary import is_log

KNOWN = [
    ("step_100/model.pt", "step_#", "step_100"),
    ("run/step-100/__0_0.distcp", "run/step-#", "run/step-100"),
    ("run/global_step500/mp_rank_00_model_states.pt", "run/global_step#", "run/global_step500"),
    (
        "out/checkpoint-500/model-00001-of-00003.safetensors",
        "out/checkpoint-#",
        "out/checkpoint-500",
    ),
    ("out/checkpoint-500/global_step500/bf16.pt", "out/checkpoint-#", "out/checkpoint-500"),
    ("m/iter_0000100/mp_rank_00/model_optim_rng.pt", "m/iter_#", "m/iter_0000100"),
    (
        "lightning_logs/version_3/checkpoints/epoch=3-step=100.ckpt",
        "lightning_logs/version_3/checkpoints/epoch=#-step=#",
        "lightning_logs/version_3/checkpoints/epoch=3-step=100",
    ),
    ("c/ep1-ba100-rank0.pt", "c/ep#-ba#", "c/ep1-ba100"),
    ("gan/netG_epoch_5.pth", "gan/epoch_#", "gan/epoch_5"),
    ("gan/netD_epoch_5.pth", "gan/epoch_#", "gan/epoch_5"),
    ("high_temp/ba100/a", "high_temp/ba#", "high_temp/ba100"),
    ("epoch1/epoch=1-step=5.ckpt", "epoch1/epoch=#-step=#", "epoch1/epoch=1-step=5"),
    ("checkpoint_1_500.pt", "checkpoint_#_#", "checkpoint_1_500"),
    ("checkpoint_500_127.pt", "checkpoint_#", "checkpoint_500"),
    ("checkpoint_1_7.pt", "checkpoint_#", "checkpoint_1"),
    ("ckpt_7.pt", "ckpt_#", "ckpt_7"),
    ("cv/fold0_epoch_5.pt", "cv/*fold0*/epoch_#", "cv/*fold0*/epoch_5"),
    ("step_5_seed_2/a", "*seed_2*/step_#", "*seed_2*/step_5"),
    ("step_5/last.pt", "step_#", "step_5"),
    ("epoch=2-step=5.ckpt/latest", "epoch=#-step=#", "epoch=2-step=5"),
    ("meta_step_5.json", "step_#", "step_5"),
    ("step_5/metrics.txt", "step_#", "step_5"),
    ("saves/100/.metadata", "saves/#", "saves/100"),
    ("saves/100/__3_0.distcp", "saves/#", "saves/100"),
    ("run/checkpoint-500/", "run/checkpoint-#", "run/checkpoint-500"),
    ("sft_epoch3/checkpoint-5/model.pt", "sft_epoch3/checkpoint-#", "sft_epoch3/checkpoint-5"),
    ("from_step900/step_5.pt", "from_step900/step_#", "from_step900/step_5"),
    ("distill_temp_2/step_5/a", "distill_temp_2/step_#", "distill_temp_2/step_5"),
    ("checkpoint-500/global_step499/a.pt", "checkpoint-#", "checkpoint-500"),
    ("checkpoint_3/custom_checkpoint_0.pkl", "checkpoint_#", "checkpoint_3"),
    ("model_epoch_3/merges.txt", "epoch_#", "epoch_3"),
    ("r/rank_3/step_5.pt", "r/rank_#/step_#", "r/rank_#/step_5"),
    ("best_mAP_epoch_1.pth", "best_epoch_#", "best_epoch_1"),
    ("orbax/100/_CHECKPOINT_METADATA", "orbax/#", "orbax/100"),
    ("tf/model.ckpt-7.data-00000-of-00001", "tf/ckpt-#", "tf/ckpt-7"),
    ("m--val_loss=2.1-step=9-consumed_samples=36.0-last/weights/a", "step=#", "step=9"),
    (
        "checkpoint_2025-01-02_03-04-05.6/a",
        "checkpoint_#-#-#_#-#-#.#",
        "checkpoint_2025-01-02_03-04-05.6",
    ),
]
UNKNOWN = [
    "sft_epoch3/final/model.pt",
    "bert_batch32/.metadata",
    "bert_batch32.pt",
    "dpo_iter1/model.safetensors",
    "ckpt_bert_batch32/model.pt",
    "lr3_warmup_step500/model.pt",
    "gpt_max_iter_5000/model.pt",
    "ckpt_7b/last.ckpt",
    "step2_reward/checkpoints/last.ckpt",
    "step_510_samples.txt",
    "generated_step_510.txt",
    "step_510_eval.json",
    "seed_3/.metadata",
    "grid_step_510.png",
    "samples/step_510/0.png",
    "eval_step_510.json",
    "step_5/train.log",
    ".ckptfs-aside/1/run/step_5/model.pt",
    "latest",
    "out/trainer_state.json",
    "data/shard-00001.tar",
    "lightning_logs/version_3/hparams.yaml",
    "saves/100/notes.txt",
    "final/.metadata",
    "misstep5/a",  # "step" is part of another word
    "steps/readme",
]
TEMPORARY = [
    "out/tmp-checkpoint-500/model.pt",
    "saves/100.orbax-checkpoint-tmp-1733/x",
    "step_100.pt.tmp",
    "ckpt-5_temp/part-0",
    "temp_checkpoint/a",
    "step_100.pt.tmp.1234",
    ".tmp_step_5/a",
    "a/step_5.incomplete/b",
    "tmp/run/step_5.tmp/a",
    "tmp_100/a",
    "100_tmp/global_step100/a",
    "20000000_tmp_4f2a/a",
    "100_tmp_x7kq2m_a/a",
    "100_rank0_tmp/a",
    "01_tmp/a",
    "tmp-checkpoint-500/global_step500/a",
    "run/model.tmp/a",
]


@pytest.mark.parametrize(("key", "series", "name"), KNOWN)
def test_checkpoint_names_of_frameworks_are_recognised(key: str, series: str, name: str) -> None:
    found = recognise(key)
    assert found is not None
    assert (found.series, found.name) == (series, name)
    assert not has_temporary(key)


@pytest.mark.parametrize("key", UNKNOWN)
def test_other_names_are_not_checkpoints(key: str) -> None:
    assert recognise(key) is None


@pytest.mark.parametrize("key", TEMPORARY)
def test_temporary_names_are_not_checkpoints(key: str) -> None:
    assert recognise(key) is None
    assert has_temporary(key)
    assert is_staged(key)


RUNS = ["tmp", "alice/tmp/sft", "tmp_trainer", "tmp-run2", "debug_temp"]
NUMBERED_RUNS = ["2026-12-28_tmp", "20261228_tmp", "tmp_20261228", "01_tmp_test", "7b-lora-tmp"]


@pytest.mark.parametrize("run", RUNS + NUMBERED_RUNS)
def test_a_run_may_lie_in_a_temporary_directory(run: str) -> None:
    found = recognise(f"{run}/checkpoint-500/model.pt")
    assert found is not None
    assert found.series == f"{run}/checkpoint-#"
    assert not any(is_staged(f"{run}/{name}") for name in ("", "last.pt", "100/model.pt"))
    assert all(is_staged(f"{run}/{name}") for name in ("last.pt.tmp", "step_5/tmp/model.pt"))


def test_a_temporary_file_belongs_to_its_checkpoint_directory() -> None:
    found = recognise("saves/step_5/.metadata.tmp")
    assert found is not None
    assert found.name == "saves/step_5"


def test_all_files_of_a_numbered_dcp_directory_belong_to_it() -> None:
    found = recognise("saves/100/config.json", lessons=Lessons(dcp={"saves/100"}))
    assert found[:4] == ("saves/#", "saves/100", "saves", "100")


def test_a_user_pattern_replaces_the_known_names() -> None:
    pattern = re.compile(r"run/snap\.(?P<step>\d+)\.")
    found = recognise("run/snap.0042.model.bin", pattern)
    assert found[:4] == ("run/snap.#", "run/snap.0042", "run", "0042")
    assert recognise("run/step_5/x", pattern) is None
    assert recognise("v9/a", re.compile(r"v(\d+)/"))[:4] == ("v#", "v9", "", "9")


def test_lessons_change_the_grouping():
    lessons = Lessons()
    assert recognise("from_step900/config.json", None, lessons)
    assert lessons.learn("from_step900/checkpoint-5/model.pt")
    assert not lessons.learn("from_step900/checkpoint-6/model.pt")
    assert recognise("from_step900/config.json", None, lessons) is None
    key = "job1/snap7/part0"
    assert recognise(key, None, lessons) is None
    lessons.learned = series_by_stem(["job1/snap#"])
    assert recognise(key, None, lessons) == guess(key) is not None
    assert guess("seed_1/rank_0.pt") is None
    lessons.rewritten.add("run/checkpoint_#")
    assert recognise("run/checkpoint_0.pt", None, lessons) is None


def test_logs_are_known_by_name():
    logs = (
        "train.log log.txt slurm-7.out metrics.csv events.out.tfevents.1.h wandb/run-1/run-1.wandb"
    )
    others = "latest_checkpointed_iteration.txt vocab.txt dialog.txt logs/last.ckpt wandb/run-1/files/a.pt"
    assert list(filter(is_log, f"{logs} {others}".split())) == logs.split()


def test_text_files_with_the_names_of_logs_are_logs():
    logs = "loss.txt train.txt val_metrics.txt logfile.txt logs/rank0.txt log.0 job.o1234"
    others = "merges.txt logs/latest.txt logs/best.txt logs/a/vocab.txt loss.pt catalog.txt"
    assert list(filter(is_log, f"{logs} {others}".split())) == logs.split()


def test_numbers_order_a_series_and_times_order_several():
    times = {"step_9": 8, "step_10": 2, "epoch_1": 1, "epoch_2": 3, "best_epoch_2": 9}
    ordered = newest_first({recognise(name): time for name, time in times.items()})
    assert [group.name for group in ordered] == [
        "epoch_2",
        "step_10",
        "step_9",
        "epoch_1",
        "best_epoch_2",
    ]


def test_any_key_lies_in_the_entry_of_its_group():
    rng = random.Random(1)
    words = "step epoch rank best tmp snap ckpt -v _ - = . .pt 0 7 42 ٣ ² é # \n".split(" ")
    for _ in range(5000):
        names = ("".join(rng.choices(words, k=rng.randint(1, 4))) for _ in range(rng.randint(1, 3)))
        key = "/".join(names)
        for group in filter(None, (recognise(key), guess(key))):
            assert f"{key}/".startswith(group.entry + "/"), key
            assert group.name.endswith(group.label) and int(group.last) in group.numbers, key
