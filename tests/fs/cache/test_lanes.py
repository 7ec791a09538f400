"""Which writers get passthrough on a mount with an object store, and what `status` says about the others."""

import contextlib
import mmap
import os
import pickle
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from fs.cache.file_sizes import LARGE_BYTES, SHAPES_KEPT, FileSizes, shape_of
from fs.metadata.database import Index
from fs.metadata.usage import USAGE_XATTR
from tests.fs.posix.lib import outcome
from tests.support.disk import Disk, MakeMount, durable_mount
from tests.support.harness import Mount
from tests.support.waiting import wait_until

RANKS = 8


@pytest.fixture
def index(tmp_path: Path) -> Iterator[Index]:
    with contextlib.closing(Index(tmp_path / "index.sqlite")) as index:
        yield index


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("step_9/__0_0.distcp", "step_10/__7_0.distcp"),
        ("step_1/.tmpAb3xYz", "step_2/.tmpqqWERt"),
        ("out/tmp_k3j9a_x.pt", "out/tmpzzzzzzz_.pt"),
        ("d/0123456789abcdef0123456789abcdef", "d/fedcba9876543210fedcba9876543210"),
        ("a.12345678-9abc-def0-1234-56789abcdef0", "a.abcdef01-1111-2222-3333-444455556666"),
    ],
)
def test_numbers_and_random_parts_are_ignored(one: str, other: str) -> None:
    assert shape_of(one) == shape_of(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("model.pt", "optimizer.pt"),
        ("a/.tmpAb3xYz", "b/.tmpAb3xYz"),
        ("0123abcd.json", "0123abcd.bin"),
        ("runs/0123abcd/model.pt", "runs/abcd0123/model.pt"),  # another job
    ],
)
def test_different_files_have_different_shapes(one: str, other: str) -> None:
    assert shape_of(one) != shape_of(other)


def test_random_names_are_predicted_with_care(index: Index) -> None:
    sizes, shape = FileSizes(index), shape_of(".tmpAb3xYz")
    sizes.learn(shape, 4096)
    assert sizes.predict(shape, 0) is None
    sizes.learn(shape, 100 * LARGE_BYTES)
    assert sizes.predict(shape, 1) is None  # one file says nothing about a save of many
    for _ in range(RANKS):
        sizes.learn(shape, LARGE_BYTES)
    assert (sizes.predict(shape, RANKS) or 0) >= 100 * LARGE_BYTES


def test_next_worker_knows_the_most_recent_sizes(index: Index) -> None:
    sizes = FileSizes(index)
    for number in range(SHAPES_KEPT):
        sizes.learn(f"odd\udcff{number}", LARGE_BYTES)
    sizes.store()
    after = FileSizes(index)
    assert after.predict(f"odd\udcff{SHAPES_KEPT - 1}", 0)
    assert after.predict("odd\udcff0", 0) is None


@contextlib.contextmanager
def saving(mount: Mount, names: list[str]) -> Iterator[dict[str, int]]:
    """Writes files that are all open at once. Yields how many use the plain lane, by reason."""
    with contextlib.ExitStack() as stack:
        for name in names:
            (mount.path / name).parent.mkdir(exist_ok=True)
            file = stack.enter_context(open(mount.path / name, "wb", buffering=0))
            file.write(bytes(LARGE_BYTES))
        writers = mount.ask("status")["writers"]
        assert writers["open"] == len(names)
        yield writers["plain"]
    wait_until(lambda: not mount.ask("status")["writers"]["open"], "all releases")


def test_all_ranks_get_passthrough_after_a_save(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk, size="256MiB")
    if mount.lane != "passthrough":
        pytest.skip("needs passthrough")

    def saves(step: int) -> list[list[str]]:
        numbered = [f"dcp_{step}/__{rank}_0.distcp" for rank in range(RANKS)]
        return [numbered, [f"random_{step}/{uuid.uuid4()}" for _ in range(RANKS)]]

    for names in saves(1):
        with saving(mount, names):
            pass
    (mount.path / "done").touch()  # an open records the sizes of closed files
    mount.wait_new_worker(mount.kill_worker())
    for names in saves(2):
        with saving(mount, names) as plain:
            assert not plain
    assert "plain I/O path" not in mount.cli("status", str(mount.path)).stdout


def test_all_ranks_get_passthrough_after_a_load(make_mount: MakeMount, disk: Disk) -> None:
    (disk.path / "step_1").mkdir(parents=True)
    for rank in range(RANKS):
        (disk.path / f"step_1/rank_{rank}.pt").write_bytes(bytes(LARGE_BYTES))
    mount = durable_mount(make_mount, disk, size="256MiB")
    if mount.lane != "passthrough":
        pytest.skip("needs passthrough")
    (mount.path / "step_1/rank_0.pt").read_bytes()
    with saving(mount, [f"step_2/rank_{rank}.pt" for rank in range(RANKS)]) as plain:
        assert not plain
    with saving(mount, [f"other/rank_{rank}.pt" for rank in range(RANKS)]) as plain:
        assert plain["unknown_size"]


def test_all_ranks_get_passthrough_if_the_first_save_fits(
    make_mount: MakeMount, disk: Disk
) -> None:
    mount = durable_mount(make_mount, disk, size="256MiB", first_save_fits="true")
    if mount.lane != "passthrough":
        pytest.skip("needs passthrough")
    with saving(mount, [f"step_1/rank_{rank}.pt" for rank in range(RANKS)]) as plain:
        assert not plain


def test_status_says_why_writers_use_the_plain_lane(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk, '[[rules]]\npath = "**"\npin = true\n', size="64MiB")
    if mount.lane != "passthrough":
        pytest.skip("needs passthrough")

    def status() -> str:
        return " ".join(mount.cli("status", str(mount.path)).stdout.split())

    (mount.path / "step_1").write_bytes(bytes(40 << 20))
    with saving(mount, ["new", "step_2"]) as plain:  # a writer after step_2 would wait for it
        assert plain == {"no_space": 1, "unknown_size": 1}
        assert "plain I/O path: 2 of 2" in status()
    assert "since the worker started: 2 (1 because" in (text := status())
    assert "1 because the cache has no room" in text
    with open(mount.path / "other", "wb") as file:
        mount.wait_new_worker(mount.kill_worker())
        os.write(file.fileno(), b"x")
        assert mount.ask("status")["writers"]["plain"] == {"already_open": 1}


def test_only_a_file_that_may_be_mapped_loses_passthrough(
    make_mount: MakeMount, disk: Disk
) -> None:
    mount = durable_mount(make_mount, disk, size="256MiB", first_save_fits="true")
    if mount.lane != "passthrough":
        pytest.skip("needs passthrough")
    with contextlib.ExitStack() as stack:
        for name, mode in (("model.pt", "wb"), (".tmpAb3xYz", "x+b")):  # torch.save, safetensors
            stack.enter_context(open(mount.path / name, mode))
        assert not mount.ask("status")["writers"]["plain"]
        stack.enter_context(tempfile.NamedTemporaryFile(dir=mount.path, prefix="model"))
        for mode in ("w+b", "x+b", "a+b"):
            stack.enter_context(open(mount.path / mode, mode))
        assert mount.ask("status")["writers"]["plain"] == {"mappable": 4}


@pytest.mark.parametrize("how", ["new", "new.tmp", "edited", "open before", "temporary"])
def test_the_store_has_the_bytes_of_an_msync(make_mount: MakeMount, disk: Disk, how: str) -> None:
    """If passthrough cannot be avoided, the close waits in place of the msync."""
    mount = durable_mount(make_mount, disk, size="256MiB")
    path = mount.path / {"temporary": ".tmpAb3xYz", "new.tmp": "array.tmp"}.get(how, "array")
    with contextlib.ExitStack() as stack:
        if how in ("edited", "open before"):
            path.write_bytes(bytes(4))
        if how == "open before":
            stack.enter_context(open(path, "rb"))
        file = stack.enter_context(open(path, "r+b" if path.exists() else "x+b"))
        file.truncate(4)
        mapping = stack.enter_context(mmap.mmap(file.fileno(), 4))
        mapping[:] = b"data"
        mapping.flush()
        if how in ("open before", "temporary"):
            stack.close()
        if how == "temporary":
            path = path.rename(path.with_name("array"))
        assert (disk.path / path.name).read_bytes() == b"data"


def test_a_save_into_a_temporary_file_does_not_wait(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk, size="256MiB")
    header = b'{"w":{"dtype":"U8","shape":[4],"data_offsets":[0,4]}}'
    weights = len(header).to_bytes(8, "little") + header + b"data"
    for name, data in ((".tmpAb3xYz", weights), ("state.tmp", pickle.dumps(bytes(9000)))):
        with open(mount.path / name, "x+b") as file:
            if data is weights:
                file.truncate(len(data))
            file.write(data)
        assert outcome(os.getxattr, mount.path / name, USAGE_XATTR) == "ENODATA"  # not synced
