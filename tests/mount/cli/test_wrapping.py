"""Errors and `doctor` on a narrow terminal."""

import random
import sys

import pytest

from mount.cli.main import cli, run
from mount.console import output
from mount.doctor import command as doctor
from mount.doctor.findings import judge_passthrough, judge_swap, warn

WHOLE = [
    ("to free the memory: {}; or not", "ckptfs umount mnt-ckpt --discard --force"),
    ("run {} first", "`ckptfs config reload /mnt/ckpt`"),
    ("allow users ({})", "chmod 666 /dev/fuse"),
    ("as that user: {}", "sudo -u alice ckptfs ..."),
    ("cannot read {}, it's lost", "'my run/step 1'"),
    ("{}: no such file", "/mnt/" + "long-name/" * 10),
]


@pytest.mark.parametrize(("sentence", "whole"), WHOLE)
def test_lines_fit_and_commands_and_paths_stay_whole(sentence, whole):
    rng = random.Random(0)
    for _ in range(300):
        words = " ".join("x" * rng.randint(1, 9) for _ in range(rng.randint(1, 30)))
        text, columns = f"{words} {sentence.format(whole)}", rng.randint(30, 100)
        lines = output.wrapped(text, columns, rng.randint(0, 25))
        assert " ".join(line.strip() for line in lines) == text
        assert any(whole in line for line in lines)
        for line in lines:
            assert len(line) <= columns or line.strip("():;,") == whole


def test_errors_are_wrapped_only_on_a_terminal(monkeypatch, capsys, tmp_path):
    path = f"{tmp_path}/{'my run ' * 12}1"
    monkeypatch.setattr(sys, "argv", ["ckptfs", "top", path])
    assert run(cli, sys.argv[1:]) == 3
    (line,) = capsys.readouterr().err.splitlines()
    monkeypatch.setattr(output, "terminal_columns", lambda err: 80)
    assert run(cli, sys.argv[1:]) == 3
    lines = capsys.readouterr().err.splitlines()
    assert " ".join(part.strip() for part in lines) == line
    assert [part for part in lines if len(part) > 80] == [f"{path}:"]


def test_doctor_fits_into_80_columns(monkeypatch, capsys):
    command = "ckptfs mount /mnt/checkpoints/of-the-team --name mnt-checkpoints-of-the-team"
    findings = [
        judge_passthrough(False, None),
        judge_swap({"SwapTotal": 1 << 30}),
        warn("leftovers", "a dead mount", f"to get its files back: {command}"),
    ]
    monkeypatch.setattr(doctor, "run_checks", lambda _: findings)
    monkeypatch.setattr(doctor, "check_etcd_program", lambda _: [])
    monkeypatch.setattr(doctor, "terminal_columns", lambda: 80)
    assert run(cli, ["doctor"]) == 0
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= 80
    assert command in text
    assert "swapoff -a" in text
    for finding in findings:
        assert f"{finding.found} -> {finding.advice}" in " ".join(text.split())
