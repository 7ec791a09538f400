"""Tests of `ckptfs verify --from` with an object store."""

import json
import os
import pickle
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fs.checkpoints.test_checkpoint_formats import safetensors
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE

pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tier")


@pytest.fixture(scope="module")
def mount(store: Path) -> Iterator[Mount]:
    """One mount for all tests; each test uses its own directory."""
    mount = Mount.start(extra_args=("--durable", f"file://{store}"))
    yield mount
    mount.close()


@pytest.fixture
def run(mount: Mount, request: pytest.FixtureRequest) -> Path:
    directory = mount.path / str(request.node.name)
    directory.mkdir()
    return directory


def save(directory: Path, ranks: int = 2, *, is_finished: bool = True) -> None:
    """Writes a checkpoint in the layout of torch.distributed.checkpoint."""
    directory.mkdir(parents=True)
    names = [f"__{rank}_0.distcp" for rank in range(ranks)]
    for name in names:
        (directory / name).write_bytes(os.urandom(100_000))
    if is_finished:
        (directory / ".metadata").write_bytes(pickle.dumps(names))


def drill(mount: Mount, path: Path) -> tuple[int, dict[str, object], dict[str, str]]:
    """Returns the exit status, the JSON output, and the outcome by the file's path relative to *path*'s parent."""
    done = mount.cli("verify", "--from", "durable", "--json", str(path), check=False)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    outcomes = {
        os.path.relpath(each["path"], path.parent): each["outcome"] for each in report["results"]
    }
    return done.returncode, report, outcomes


def test_drill_reads_everything_from_the_object_store(mount: Mount, store: Path, run: Path) -> None:
    save(run / "step-1")
    (run / "m.safetensors").write_bytes(safetensors([5000]))
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    code, report, outcomes = drill(mount, run)
    assert code == 0
    assert report["formats"] == {"DCP": 1, "safetensors": 1}
    assert set(outcomes.values()) == {"ok"}
    assert len(outcomes) == 4
    # the intact copy in memory does not count
    damaged = store / run.name / "step-1/__1_0.distcp"
    data = bytearray(damaged.read_bytes())
    data[50_000] ^= 1
    damaged.write_bytes(data)
    (store / run.name / "step-1/__0_0.distcp").unlink()
    code, report, outcomes = drill(mount, run)
    assert code == 1
    assert outcomes[f"{run.name}/step-1/__0_0.distcp"] == "missing"
    assert outcomes[f"{run.name}/step-1/__1_0.distcp"] == "damaged"
    assert outcomes[f"{run.name}/step-1/.metadata"] == "ok"
    shown = mount.cli("verify", "--from", "durable", str(run), check=False).stdout
    assert "not in the store" in shown
    assert "1 damaged, 1 missing" in shown
    assert "read from durable alone, with the formats DCP, safetensors" in shown
    assert shown.splitlines()[-1].startswith("verified 4 files")
    # verifying one file alone does not require the files that it refers to
    assert drill(mount, run / "step-1/.metadata")[0] == 0
    # files that are still in memory are uploaded again, but not over the bytes of another program
    damaged.unlink()
    for path in (run / "step-1").iterdir():
        path.touch()
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    assert drill(mount, run)[0] == 0


def test_drill_fails_for_missing_or_partial_checkpoints(mount: Mount, run: Path) -> None:
    done = mount.cli("verify", "--from", "durable", str(run), check=False)
    assert (done.returncode, "no files to verify" in done.stderr) == (1, True)
    save(run / "step-1", is_finished=False)
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    assert drill(mount, run)[2][f"{run.name}/step-1"] == "incomplete"


def test_drill_reports_outdated_objects(mount: Mount, run: Path) -> None:
    (run / "f").write_bytes(b"one")
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    os.setxattr(run / "f", "user.ckptfs.persist", b"never")
    (run / "f").write_bytes(b"two")
    code, _, outcomes = drill(mount, run / "f")
    assert (code, outcomes) == (1, {"f": "old"})
    os.setxattr(run / "f", "user.ckptfs.persist", b"always")
    (run / "g").symlink_to("f")
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    assert drill(mount, run)[0] == 0


def test_drill_names_a_missing_store_or_node(mount: Mount) -> None:
    done = mount.cli("verify", "--from", "peers", str(mount.path), check=False)
    assert (done.returncode, "not part of a cluster" in done.stderr) == (1, True)
    plain = Mount.start()
    try:
        done = plain.cli("verify", "--from", "durable", str(plain.path), check=False)
        assert (done.returncode, "no store" in done.stderr) == (1, True)
    finally:
        plain.close()


def test_drill_accepts_very_short_files(mount: Mount, run: Path) -> None:
    (run / "config.json").write_text("{}")
    mount.cli("wait", str(run), "--timeout", DEADLINE, "-q")
    code, _, outcomes = drill(mount, run)
    assert (code, list(outcomes.values())) == (0, ["ok"])
