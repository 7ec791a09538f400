"""Tests of fs.checkpoints.names with the names that frameworks use."""

from __future__ import annotations

import re

import pytest

from fs.checkpoints.names import Lessons, has_temporary, recognise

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
    ("ckpt_7.pt", "ckpt_#", "ckpt_7"),
    ("saves/100/.metadata", "saves/#", "saves/100"),
    ("saves/100/__3_0.distcp", "saves/#", "saves/100"),
    ("run/checkpoint-500/", "run/checkpoint-#", "run/checkpoint-500"),
]
UNKNOWN = [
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
    "step_100.pt.tmp.1234",
    ".tmp_step_5/a",
    "a/step_5.incomplete/b",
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
