"""Tests of fs.checkpoints.pointers."""

import pytest

from fs.checkpoints.names import recognise
from fs.checkpoints.pointers import mentions, paths_in, retarget
from fs.checkpoints.vocabulary import is_tracker

TRACKERS = [
    ("r/latest", "global_step@", "r/global_step@/a.pt"),
    ("r/latest", "\ufeffstep_@\r\n", "r/model/step_@/0.pt"),
    ("r/latest", "./step_@/", "r/step_@/0.pt"),
    ("r/latest", "step_@.pt", "r/rank_1/step_@.pt"),
    ("r/links/last.ckpt", "../epoch=1-step=@.ckpt", "r/epoch=1-step=@.ckpt"),
    ("r/last.ckpt", "step=@-loss=0.@.ckpt", "r/step=@-loss=0.@.ckpt"),
    ("r/latest_checkpointed_iteration.txt", "@\n", "r/iter_000@/mp_rank_00/a.pt"),
    ("r/last_checkpoint", "/in/container/epoch_@.pth", "r/epoch_@.pth"),
    ("my run/last_checkpoint", "/ckpt/my run/epoch_@.pth", "my run/epoch_@.pth"),
    ("r/latest-rank0.pt", "ep1-ba@-rank0.pt", "r/ep1-ba@-rank1.pt"),
    ("r/latest.json", '{"path": "step_@", "step": @, "epoch": 3}', "r/step_@/a"),
    (
        "r/checkpoint",
        'model_checkpoint_path: "ckpt-@"\nall_model_checkpoint_paths: "ckpt-3"',
        "r/ckpt-@.index",
    ),
]


@pytest.mark.parametrize(("key", "text", "file"), TRACKERS)
def test_a_tracker_names_one_save_and_can_name_another(key, text, file):
    groups = {step: recognise(file.replace("@", step)) for step in ("3", "20", "30", "300")}
    now = text.replace("@", "30")
    assert is_tracker(key)
    assert [step for step, group in groups.items() if mentions(key, now, group)] == ["30"]
    assert not mentions(key, now, recognise("other/" + file.replace("@", "30")))
    assert retarget(key, now, groups["30"], groups["20"]) == text.replace("@", "20")
    assert retarget(key, now, groups["300"], groups["20"]) is None


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("train.log", "step_30"),
        ("latest.log", "step_30"),
        ("config.json", '{"resume": "step_30"}'),
        ("job.yaml", "resume: step_30"),
        ("diary", "the loss of step_30 is lower than that of all others"),
        ("base.txt", "/ckpt/other/step_30"),
        ("latest", "a/" * 40 + "step_30"),
        ("last.pt", "PK\3\4 step_30"),
    ],
)
def test_logs_and_settings_name_nothing(name, text):
    assert not mentions(f"r/{name}", text, recognise("r/step_30/a.pt"))


def test_best_is_a_pointer_but_no_tracker():
    assert mentions("r/best", "/ckpt/r/step_30", recognise("r/step_30/a.pt"))
    assert not is_tracker("r/best")


def test_a_word_that_is_too_long_for_a_name_is_no_path():
    longest = "runs/" + "1f" * 127 + "1"
    assert paths_in("latest", longest) == [longest]
    assert paths_in("latest", longest + "f") == []
