"""Commands forget no option, alter no path, and do not follow a tree to any depth."""

import json
import os
from unittest import mock

import pytest

from mount.cli import main
from mount.cli.checkpoints import finder
from mount.system import run_dir
from tests.support.harness import Mount


@pytest.fixture(scope="module")
def mount(tmp_path_factory):
    mount = Mount.start(extra_args=("--durable", str(tmp_path_factory.mktemp("store"))))
    os.setxattr(mount.path, "user.ckptfs.persist", b"never")
    yield mount
    mount.close()


@pytest.fixture
def ckptfs(mount, monkeypatch, capsysbinary):
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(mount.run_dir))

    def output(*arguments, status=0):
        assert main.run(main.cli, list(map(str, arguments))) == status
        return capsysbinary.readouterr().out

    return output


@pytest.mark.mount
@pytest.mark.parametrize("name", [b"run\x1b[31m", b"caf\xe9", "a\n\\ ü\uf7e9".encode()])
def test_scripts_get_paths_byte_for_byte(mount, ckptfs, name):
    run = mount.path / os.fsdecode(name)
    run.mkdir()
    (save := run / "step_1.bin").write_bytes(b"x" * 100_000)
    assert ckptfs("latest", "-q", run) == bytes(save) + b"\n"
    assert json.loads(ckptfs("latest", "--json", run))["path"] == str(save)
    rows = json.loads(ckptfs("ls", "--json", mount.path))["entries"]
    assert [run.name] in [row["names"] for row in rows]
    rows = json.loads(ckptfs("unsaved", "--json", run))["unsaved"]
    assert save in [mount.path / row["path"] for row in rows]
    assert json.dumps(str(save)).encode() in ckptfs("verify", "--all", "--json", run)


@pytest.mark.mount
@pytest.mark.parametrize(("name", "status"), [("data", 1), ("step_1", 7)])
def test_deep_tree_is_not_followed(mount, ckptfs, name, status):
    run = mount.path / f"deep{status}"
    (run / name / ("d/" * 3 * finder.MAX_DEPTH)).mkdir(parents=True)
    with mock.patch.object(finder, "entries", wraps=finder.entries) as listed:
        (row,) = json.loads(ckptfs("ls", "--json", run))["entries"]
        answer = json.loads(ckptfs("latest", "--json", run, status=status))
    assert (
        max(call.args[1].split("/").count("d") for call in listed.call_args_list)
        == finder.MAX_DEPTH
    )
    assert not row["complete"]
    if row["checkpoint"]:
        assert "levels of directories" in answer["error"]
    else:
        assert "files" not in row and "cannot be searched" in answer["doubt"]


@pytest.mark.mount
def test_top_of_a_mount_is_searched_for_runs(make_mount):
    mount = make_mount()
    for run in ("run", ".ckptfs-aside"):
        (mount.path / run).mkdir()
        (mount.path / run / "step_1.pt").write_bytes(b"x")
    with mock.patch.dict(os.environ, CKPTFS_RUN_DIR=str(mount.run_dir)):
        top = finder.Directory(*run_dir.find_by_path(str(mount.path)))
        assert top.newest_below(".") == "run/step_1.pt"
