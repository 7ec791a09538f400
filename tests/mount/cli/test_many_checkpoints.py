"""`ls` and `latest` with many checkpoints and files: their work is counted. Also the forms of their output."""

import json
import os
from unittest import mock

import pytest

from fs.types import PROVISIONAL
from mount.cli import main
from mount.cli.checkpoints import contents, finder, ls
from mount.console import output
from mount.protocol.calls import entries
from mount.system.run_dir import RunDir
from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.support.harness import Mount

pytestmark = pytest.mark.mount
DATA = archive()


@pytest.fixture(scope="module")
def mount(tmp_path_factory):
    """A mount of a bucket with 40 checkpoints of two files, and one of 160."""
    store = tmp_path_factory.mktemp("store")
    put(store, *(f"many/step_{step}/rank_{rank}.pt" for step in range(40) for rank in (0, 1)))
    put(store, *(f"large/checkpoints/step_7/rank_{rank}.pt" for rank in range(160)))
    put(store, "orbax/90/_CHECKPOINT_METADATA", "orbax/100/_CHECKPOINT_METADATA", "logs/a.log")
    (store / "many/step_3/rank_1.pt").write_bytes(DATA[:-1])
    mount = Mount.start(extra_args=("--durable", f"file://{store}"))
    yield mount
    mount.close()


def put(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(DATA)


@pytest.fixture
def ckptfs(mount, monkeypatch, capsys):
    """Runs a command, and returns what it has printed, the directories that it has listed and the files it has read."""
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(mount.run_dir))
    monkeypatch.setattr(contents, "ALWAYS_READ", 10)

    def command(*arguments):
        with (
            mock.patch.object(finder, "entries", wraps=finder.entries) as listed,
            mock.patch.object(contents, "judge_file", wraps=contents.judge_file) as read,
        ):
            assert main.run(main.cli, list(map(str, arguments))) == 0
        directories = [call.args[1] for call in listed.call_args_list]
        return capsys.readouterr(), directories, [call.args[0] for call in read.call_args_list]

    return command


def test_latest_lists_three_checkpoints_and_reads_one(mount, ckptfs):
    printed, listed, read = ckptfs("latest", "-q", mount.path / "many")
    assert printed.out == f"{mount.path}/many/step_39\n"
    assert sorted(listed) == ["many", "many/step_37", "many/step_38", "many/step_39"]
    assert sorted(read) == ["many/step_39/rank_0.pt", "many/step_39/rank_1.pt"]


def test_latest_does_not_read_all_twins(mount, ckptfs):
    printed, _, read = ckptfs("latest", mount.path / "large/checkpoints")
    assert ("step_7 (durable, 160 files" in printed.out, len(read)) == (True, 10)
    listed = entries(RunDir(mount.name, mount.run_dir), "large/checkpoints/step_7", is_brief=True)
    assert (
        sum(entry.generation == PROVISIONAL for entry in listed) > 0
    )  # the store was not asked for each


def test_ls_finds_an_old_torn_file_without_reading_all(mount, ckptfs):
    printed, listed, read = ckptfs("ls", "--json", mount.path / "many")
    broken = [each["name"] for each in json.loads(printed.out)["entries"] if not each["complete"]]
    assert (broken, len(read)) == (["step_3"], 11)
    assert len(listed) == len(set(listed))


def test_twins_of_a_damaged_file_and_files_with_holes_are_read(mount, ckptfs):
    run = mount.path / "damaged"
    put(run, *(f"step_{step}.pt" for step in range(20)))
    for step in (0, 19):
        (run / f"step_{step}.pt").write_bytes(bytes(len(DATA)))
    assert ckptfs("ls", run)[0].out.count("is not complete") == 2
    run, data = mount.path / "holes", archive(tensor_bytes=2 << 20)
    run.mkdir()
    for step in range(12):
        (run / f"step_{step}.pt").write_bytes(data if step else data[:100])
    os.truncate(run / "step_0.pt", len(data))
    assert "step_0.pt is not complete" in ckptfs("ls", run)[0].out


def test_ls_of_the_only_mount_shows_the_newest_step_of_runs(mount, ckptfs, monkeypatch):
    monkeypatch.setattr(ls, "MAX_STEPS", 39)
    printed, listed, read = ckptfs("ls")
    for text in ("many/ (newest: step_39)", "large/ (newest: checkpoints/step_7)", "logs/\n"):
        assert text in printed.out
    assert "orbax/ (newest: 100)" in printed.out
    assert (read, sum(path.startswith("many/") for path in listed) <= 1) == ([], True)
    monkeypatch.chdir(mount.path / "many")
    assert ckptfs("latest", "-q")[0].out == f"{mount.path}/many/step_39\n"


def test_details_fit_a_narrow_terminal(mount, ckptfs, monkeypatch):
    monkeypatch.setattr(output, "terminal_columns", lambda err=False: 80)
    lines = ckptfs("ls", "-v", mount.path / "many/step_1")[0].out.splitlines()
    assert (lines[0], max(map(len, lines)) <= 80) == ("rank_0.pt", True)
    assert sum("  state: remote" in line for line in lines) == 2


def test_ls_warns_of_a_checkpoint_with_too_many_files(mount, ckptfs, monkeypatch):
    assert not ckptfs("ls", mount.path / "large/checkpoints")[0].err
    monkeypatch.setattr(ls, "MAX_FILES", 159)
    for path in ("large/checkpoints", "large/checkpoints/step_7"):
        assert "step_7: a checkpoint of more than" in ckptfs("ls", mount.path / path)[0].err
