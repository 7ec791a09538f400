"""Tests of `ckptfs policy --config`, which shows the effect of rules before a mount uses them."""

import json
from pathlib import Path

import pytest

from mount.cli.main import cli, run

RULES = """
[[rules]]
path = "runs/**"
persist = "every 10m"
keep = 2
retain = "last 5"
max_age = "1h"

[[rules]]
path = "scratch"
persist = "never"

[[rules]]
path = "sweeps/**"
persist = "every 3rd"
pin = true

[[rules]]
path = "snaps/**"
persist = "latest"
fsync = "durable"
group = 'snap-(\\d+)'
"""


@pytest.fixture
def config(tmp_path: Path) -> str:
    path = tmp_path / "rules.toml"
    path.write_text(RULES)
    return str(path)


def explain(capsys: pytest.CaptureFixture[str], config: str, path: str) -> dict[str, object]:
    """Returns the JSON output of `ckptfs policy` for one path."""
    assert run(cli, ["policy", "--config", config, "--json", path]) == 0
    [found] = json.loads(capsys.readouterr().out)["paths"]
    assert isinstance(found, dict)
    return found


@pytest.mark.parametrize(
    ("path", "rule", "checkpoint", "words"),
    [
        (
            "runs/a/step_100/model.pt",
            1,
            "runs/a/step_100",
            ["every 10m", "newest 2", "newest 5 there", "1h old"],
        ),
        ("./runs/a/step_100", 1, "runs/a/step_100", ["as a whole"]),
        ("runs/notes.txt", 1, "", ["not part of a checkpoint", "every 10m"]),
        ("a/scratch/x", 2, "", ["never uploaded"]),
        (
            "sweeps/epoch_3.pt",
            3,
            "sweeps/epoch_3",
            ["the 3rd, 6th, ... saved", "never evicted"],
        ),
        ("snaps/snap-7/x", 4, "snaps/snap-7", ["still the newest", "fsync returns when"]),
        ("elsewhere/step_1/x", 0, "elsewhere/step_1", ["as soon as it is closed"]),
    ],
)
def test_policy_explains_each_rule(
    capsys: pytest.CaptureFixture[str],
    config: str,
    path: str,
    rule: int,
    checkpoint: str,
    words: list[str],
) -> None:
    found = explain(capsys, config, path)
    assert (found["rule"], found["checkpoint"]) == (rule, checkpoint)
    will = found["will"]
    assert isinstance(will, list)
    for word in words:
        assert word in "; ".join(will)


def test_absolute_paths_need_the_mountpoint(
    capsys: pytest.CaptureFixture[str], config: str
) -> None:
    Path(config).write_text('[[rules]]\npath = "/ckpt/scratch"\npersist = "never"\n')
    asked = ["policy", "--config", config, "/ckpt/scratch/a", "scratch/a", "/ckpt/a/scratch"]
    assert run(cli, asked) == 2
    assert "pass --mountpoint" in capsys.readouterr().err
    assert run(cli, [*asked, "--mountpoint", "/ckpt", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["paths"]
    assert [each["rule"] for each in found] == [1, 1, 0]
    assert run(cli, [*asked, "--mountpoint", "/data"]) == 2
    assert "'/ckpt/scratch' is not below the mountpoint /data" in capsys.readouterr().err


def test_policy_prints_lines_for_each_path(capsys: pytest.CaptureFixture[str], config: str) -> None:
    assert run(cli, ["policy", "--config", config, "runs/step_1/a", "scratch/b"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line for line in lines if not line.startswith(" ")] == ["runs/step_1/a", "scratch/b"]
    assert "  rule        rule 1 (runs/**: every 10m)" in lines
    assert "  outlook     never uploaded" in lines


def test_bad_rules_are_one_line(capsys: pytest.CaptureFixture[str], config: str) -> None:
    Path(config).write_text('[[rules]]\npath = "a"\npersist = "rarely"\n')
    assert run(cli, ["policy", "--config", config, "a"]) == 2
    error = capsys.readouterr().err
    assert error.startswith(f"ckptfs: {config}: rule 1: persist 'rarely': allowed are")
    assert error.count("\n") == 1


def test_a_path_outside_a_mount_is_refused(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert run(cli, ["policy", str(tmp_path)]) == 3
    assert "not on a ckptfs mount" in capsys.readouterr().err
