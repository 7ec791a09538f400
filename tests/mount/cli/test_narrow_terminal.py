"""Help, `status`, `top` and tables on a terminal of 80 columns."""

import contextlib
import os
import random
import re
import subprocess
import sys
import termios
from multiprocessing import connection

import pytest

from mount.cli.main import MODULES, cli, run
from mount.console.output import coloured, short
from tests.cluster.conftest import NodeMaker
from tests.support import harness
from tests.support.waiting import DEADLINE_S

SHARD = "experiments/llama-70b/global_step123456/bf16_zero_pp_rank_17_mp_rank_00_optim_states.pt"


def on_terminal(mount, *arguments, quit_after=None):
    """Runs a command, and returns its lines. Presses q once it has printed *quit_after*."""
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (50, 80))
    modes, output = termios.tcgetattr(ours), b""
    command = [sys.executable, "-m", "mount.cli.main", *arguments, mount.path]
    env = os.environ | mount.env | {"TERM": "xterm", "COLUMNS": "80"}
    with subprocess.Popen(
        command, stdin=theirs, stdout=theirs, stderr=theirs, env=env, cwd=harness.REPO_ROOT
    ) as process:
        os.close(theirs)
        try:
            with contextlib.suppress(OSError):  # EIO when the command has ended
                while connection.wait([ours], 30):
                    output += os.read(ours, 1 << 16)
                    if quit_after and quit_after in output:
                        os.write(ours, b"xq")
                        quit_after = None
            assert process.wait(DEADLINE_S) == 0
            assert termios.tcgetattr(ours) == modes
        finally:
            process.kill()
            os.close(ours)
    lines = [line.rstrip() for line in re.sub(r"\x1b\[[?\d;]*\w", "", output.decode()).splitlines()]
    print("\n".join(lines).strip())
    return lines


def test_help_lists_each_command_under_one_task(capsys):
    assert run(cli, ["--help"]) == 0
    text = capsys.readouterr().out
    listed = re.findall(r"^  ([a-z][a-z-]+)  ", text, re.MULTILINE)
    assert sorted(listed) == sorted(name for names in MODULES.values() for name in names)
    assert "\nResume a job:\n  latest " in text


@pytest.mark.parametrize("step", ["step_1200", "checkpoint-1200", "1200", "epoch=3-step=1200"])
def test_a_shortened_path_keeps_its_step(step):
    rng = random.Random(0)
    for _ in range(500):
        above, below = (
            "/".join("x" * rng.randint(1, 40) for _ in range(rng.randint(1, 3))) for _ in "ab"
        )
        width = rng.randint(24, 60)
        shown = short(f"{above}/{step}/{below}.pt", width)
        assert len(shown) <= width
        assert step in shown
        assert shown.endswith(".pt")


def test_status_and_top_fit_and_q_quits(make_mount):
    mount = make_mount()
    (mount.path / SHARD).parent.mkdir(parents=True)
    with open(mount.path / SHARD, "wb"):
        status = on_terminal(mount, "status")
        top = on_terminal(mount, "top", "--interval", "1h", quit_after=b"being saved")
    sentence = mount.cli("status", str(mount.path)).stdout.splitlines()[2].partition(": ")[2]
    assert len(sentence) > 80
    for lines in (status, top):
        assert max(len(line) for line in lines if str(mount.path) not in line) <= 80
        assert sentence in " ".join(line.strip() for line in lines)
    assert any(re.match(r"global_step123456.*optim_states.pt ", line) for line in top)


@pytest.mark.mount
@pytest.mark.services
def test_nodes_unsaved_and_ls_fit_with_whole_names(etcd, tmp_path):
    node, name = (
        "gpu-node-017.rack-12.example.org",
        "epoch=12-step=123456-val_loss=0.1234-acc=0.98.ckpt",
    )
    with contextlib.closing(NodeMaker(etcd)) as nodes:
        mount = nodes.add(node, "--durable", f"file://{tmp_path}")
        with open(mount.path / name, "wb"):
            for command, heading in ("nodes", node), ("unsaved", name), ("ls", name):
                lines = on_terminal(mount, command)
                assert heading in lines
                assert max(len(line) for line in lines if str(tmp_path) not in line) <= 80


def test_no_color_switches_colours_off(monkeypatch):
    monkeypatch.setenv("NO_COLOR", "")
    assert coloured("lost", "red") == "\x1b[31mlost\x1b[0m"
    monkeypatch.setenv("NO_COLOR", "1")
    assert coloured("lost", "red") == "lost"


def test_status_of_a_read_only_mount_claims_no_uploads(make_mount, tmp_path):
    mount = make_mount(extra_args=("--durable", f"file://{tmp_path}", "--read-only"))
    shown = mount.cli("status", str(mount.path)).stdout
    assert "read-only, this mount uploads nothing" in shown
    assert "is uploaded" not in shown
