"""Tests of the other examples: each saves a checkpoint, loads the same values, and lists its files."""

import os
import re
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from tests.frameworks import lib
from tests.support import harness
from tests.support.forking import shell_commands
from tests.support.harness import Mount
from tests.support.tiers import mostly_long
from tests.support.waiting import PROGRAM_S

pytestmark = [pytest.mark.mount, pytest.mark.frameworks]
EXAMPLES = harness.REPO_ROOT / "examples"
# name: expected output, a file from an earlier run, and a checkpoint that `ckptfs ls` must list
EXPECTED = {
    "torch_plain": ("saved and loaded", "step_1.pt", "step_1.pt"),
    "dcp_async": ("rank 1: saved", ".metadata", "step_3/"),
    "hf_trainer": (
        "went on to step 8; kept: checkpoint-6, checkpoint-8",
        "trainer_state.json",
        "checkpoint-8/",
    ),
    "lightning_fit": ("went on from", "last.ckpt", "last.ckpt"),
    "safetensors_save": (
        "saved and loaded 8 tensors",
        "model.safetensors.index.json",
        "model.safetensors.index.json",
    ),
    "ray_layout": ("kept: checkpoint_000002, checkpoint_000003", "rank_1.pt", "checkpoint_000003/"),
}


@pytest.fixture
def commands_env(tmp_path: Path) -> dict[str, str]:
    """Environment variables with which scripts find `python`, and the `ckptfs` of this checkout."""
    directory = tmp_path / "bin"
    directory.mkdir()
    shell_commands.write_ckptfs(directory / "ckptfs")
    shell_commands.write_python(directory / "python")
    return {"PATH": f"{directory}:{os.environ['PATH']}"} | lib.LOOPBACK


@pytest.mark.long
@pytest.mark.parametrize(
    "name", mostly_long(EXPECTED, "torch_plain", "dcp_async", "safetensors_save")
)
def test_examples(has_torch: None, tmp_path: Path, commands_env: dict[str, str], name: str) -> None:
    (tmp_path / "tier").mkdir()
    mount = Mount.start(extra_args=("--durable", f"file://{tmp_path / 'tier'}"))
    try:
        env = mount.env | commands_env
        message, file, checkpoint = EXPECTED[name]
        (mount.path / name).mkdir()
        (mount.path / name / file).write_bytes(b"of a run before")
        output = lib.run(sys.executable, EXAMPLES / f"{name}.py", mount.path, env=env)
        assert message in output

        def shown(text: str) -> list[str]:
            """Returns the columns of the checkpoint, from "complete" on."""
            rows = [row for line in text.splitlines() if checkpoint in (row := line.split())]
            assert rows, text
            return rows[-1][3:]

        assert shown(output)[0] == "yes", output  # its upload may still run
        run = re.findall(rf"^{re.escape(str(mount.path))}\S*$", output, re.MULTILINE)[-1]
        mount.cli("wait", run, "--until", "durable")
        assert shown(mount.cli("ls", run).stdout)[:2] == ["yes", "store"]
        assert not (mount.path / name / "latest.tmp").exists()
    finally:
        mount.close()


def test_missing_directory_is_reported_without_a_traceback(
    has_torch: None, tmp_path: Path, commands_env: dict[str, str]
) -> None:
    done = subprocess.run(
        ["python", EXAMPLES / "safetensors_save.py", str(tmp_path / "none")],
        env=os.environ | lib.ENVIRONMENT | commands_env,
        capture_output=True,
        text=True,
        check=False,
        timeout=PROGRAM_S,
    )
    assert done.returncode == 2
    assert "Traceback" not in done.stderr
    assert "none" in done.stderr.splitlines()[-1]
    # without a mount, the example works too, but has no states to show
    env = {**commands_env, "PYTHONPATH": str(harness.REPO_ROOT)}
    output = lib.run(sys.executable, EXAMPLES / "safetensors_save.py", tmp_path, env=env)
    assert "saved and loaded 8 tensors" in output
    assert "no states are shown: ckptfs:" in output
    assert "not on a ckptfs mount" in output


def test_stall_and_goodput_are_drawn(
    has_torch: None, tmp_path: Path, commands_env: dict[str, str]
) -> None:
    lib.need_installed("matplotlib")
    mount = Mount.start()
    png = tmp_path / "out.png"
    try:
        output = lib.run(
            sys.executable,
            EXAMPLES / "stall_and_goodput.py",
            mount.path,
            *("--baseline", tmp_path, "--saves", "3", "--every", "5", "--size-mib", "16"),
            *("--png", png),
            env=mount.env | commands_env,
        )
    finally:
        mount.close()
    assert "times as long without ckptfs" in output
    assert "step_3.pt" in output
    data = png.read_bytes()
    assert data.startswith(b"\x89PNG")
    width, height = struct.unpack(">II", data[16:24])
    assert width > 800
    assert height > 300
