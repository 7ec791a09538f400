"""`ckptfs latest` has different exit statuses for "none" and "cannot tell"."""

import errno
import json
import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from mount.cli import main
from mount.cli.checkpoints import contents, finder
from mount.protocol.errors import CommandError, Denied
from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE

pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tier")


@pytest.fixture(scope="module")
def mount(store: Path) -> Iterator[Mount]:
    mount = Mount.start(extra_args=("--durable", f"file://{store}"))
    yield mount
    mount.close()


@pytest.fixture
def run(mount: Mount, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with two complete checkpoints."""
    monkeypatch.setenv("CKPTFS_RUN_DIR", str(mount.run_dir))
    directory = mount.path / str(request.node.name)
    for step in (1, 2):
        (directory / f"step_{step}").mkdir(parents=True)
        for name in ("a.pt", "b.pt"):
            (directory / f"step_{step}" / name).write_bytes(archive())
    return directory


def latest(*arguments: object) -> int:
    return main.run(main.cli, ["latest", *map(str, arguments)])


def failing_to_read(ending: str) -> mock._patch:
    """Makes the file whose path has this ending unreadable."""
    judge_file = contents.judge_file

    def fail(path, size, read):
        if path.endswith(ending):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return judge_file(path, size, read)

    return mock.patch.object(contents, "judge_file", fail)


def test_a_newer_checkpoint_that_cannot_be_read_is_not_skipped(mount, store, run) -> None:
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    mount.cli("evict", str(run / "step_2/a.pt"))
    (store / run.name / "step_2/a.pt").unlink()
    done = mount.cli("latest", str(run), "--link", "--json", check=False)
    answer = json.loads(done.stdout)
    assert (done.returncode, answer["exit_status"], answer["path"]) == (7, 7, None)
    assert "step_2: a.pt: it cannot be read" in done.stderr
    assert not os.path.lexists(run / "latest")
    listing = mount.cli("ls", str(run)).stdout
    assert [line.split()[3] for line in listing.splitlines()[1:3]] == ["yes", "?"]
    assert "step_2 is not known to be complete: a.pt: it cannot be read" in listing


def test_an_unreadable_file_matters_only_if_it_decides(run, capsys) -> None:
    with failing_to_read("step_1/a.pt"):
        assert latest(run, "-q") == 0
    with failing_to_read("step_2/a.pt"):
        assert latest(run, "-q") == 7
        os.truncate(run / "step_2/b.pt", 100)
        assert latest(run, "-q") == 0
    assert capsys.readouterr().out == f"{run}/step_2\n{run}/step_1\n"


def test_a_directory_that_cannot_be_read_is_not_empty(run) -> None:
    real_stat = os.stat

    def failing_stat(path, **options):
        if path == str(run):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_stat(path, **options)

    with mock.patch.object(os, "stat", failing_stat):
        assert latest(run) == 7
    with mock.patch.object(finder, "entries", side_effect=CommandError("etcd is unreachable")):
        assert latest(run) == 7
    with mock.patch.object(
        finder.Directory, "files_below", side_effect=Denied("permission denied")
    ):
        assert latest(run) == latest(run, "--tier", "durable") == 7


def test_no_checkpoint_is_status_1(run, tmp_path) -> None:
    (run / "empty").mkdir()
    for name in ("empty", "missing", "step_1/a.pt", "step_1/a.pt/below"):
        assert latest(run / name) == 1
    assert latest(tmp_path) == 3
