"""Tests which operations complete a version of a file. Complete versions are uploaded and replicated."""

import errno
import os
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

from fs.cache.arena import Arena
from fs.cache.open_files import CloseListener, OpenFiles
from fs.errors import FsError
from fs.metadata.catalog import LocalCatalog
from fs.metadata.database import Index
from fs.posix.vfs import Vfs
from fs.types import FH_INO_MASK, ROOT_INO, Attr, Change, Op

OP = Op(0, 0)


class Node(CloseListener):
    """A VFS, and the versions that it reported as complete."""

    def __init__(self, directory: Path) -> None:
        for name in ("arena", "index"):
            (directory / name).mkdir(exist_ok=True)
        self.arena = Arena(directory / "arena")
        self.index = Index(directory / "index" / "index.sqlite")
        self.vfs = Vfs(self.index, LocalCatalog(self.index), OpenFiles(self.arena, self))
        self.ended: list[tuple[int, int]] = []

    def on_new_version(self, attr: Attr, *, has_writers: bool) -> None:
        self.ended.append((attr.ino, attr.version))

    def run(self, call: Coroutine[Any, Any, Any]) -> Any:
        """Runs a coroutine that never suspends: the local catalog does not wait for anything."""
        try:
            call.send(None)
        except StopIteration as done:
            return done.value
        raise AssertionError("suspended")

    def create(self, name: bytes = b"f", flags: int = os.O_WRONLY) -> int:
        return int(self.run(self.vfs.create(ROOT_INO, name, 0o644, flags, OP))[0])

    def write(self, fh: int, data: bytes) -> None:
        """Writes to the backing file directly, as the kernel does."""
        fd = self.arena.open(fh & FH_INO_MASK)
        os.pwrite(fd, data, 0)
        os.close(fd)

    def close(self, fh: int) -> None:
        self.run(self.vfs.flush(fh))
        self.run(self.vfs.release(fh))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path)
    yield node
    node.index.close()
    node.arena.close()


def test_close_after_a_write_completes_a_version(node: Node) -> None:
    fh = node.create()
    node.write(fh, b"first")
    node.close(fh)
    ino = fh & FH_INO_MASK
    assert node.ended == [(ino, 1)]
    assert node.vfs.getattr(ino).size == 5
    assert node.vfs.getattr(ino).version == 1


def test_unchanged_contents_keep_their_version(node: Node) -> None:
    fh = node.create()
    node.write(fh, b"first")
    node.close(fh)
    ino = fh & FH_INO_MASK
    node.ended.clear()
    node.close(node.run(node.vfs.open(ino, os.O_RDONLY, OP)))
    node.close(node.run(node.vfs.open(ino, os.O_WRONLY, OP)))
    node.run(node.vfs.setattr(ino, Change(mode=0o600), OP))
    assert node.ended == []


def test_fsync_completes_a_version(node: Node) -> None:
    fh = node.create()
    for number in range(3):
        node.write(fh, b"x" * (number + 1))
        node.run(node.vfs.fsync(fh))
    node.run(node.vfs.fsync(fh))
    assert node.ended == [(fh & FH_INO_MASK, number) for number in (1, 2, 3)]


def test_closing_a_duplicate_completes_a_version(node: Node) -> None:
    fh = node.create()
    node.write(fh, b"one")
    node.run(node.vfs.flush(fh))  # close of a dup
    node.write(fh, b"three")
    node.close(fh)
    assert [version for _, version in node.ended] == [1, 2]


def test_a_mapped_file_gets_a_new_version_at_release(node: Node) -> None:
    """Stores through a mapping do not change the mtime, so a file that may have been mapped counts as changed."""
    fh = node.create(flags=os.O_RDWR)
    node.write(fh, b"before")
    node.run(node.vfs.flush(fh))  # close; the mapping lives on
    node.run(node.vfs.release(fh))  # munmap
    assert [version for _, version in node.ended] == [1, 2]


def test_truncate_by_path_completes_a_version(node: Node) -> None:
    fh = node.create()
    node.write(fh, b"content")
    node.close(fh)
    ino = fh & FH_INO_MASK
    node.run(node.vfs.setattr(ino, Change(size=3), OP))
    assert node.ended[-1] == (ino, 2)
    node.close(node.run(node.vfs.open(ino, os.O_WRONLY | os.O_TRUNC, OP)))
    assert node.vfs.getattr(ino).size == 0
    assert node.vfs.getattr(ino).version > 2


def test_writes_after_a_supervisor_crash_are_detected(node: Node, tmp_path: Path) -> None:
    """Descriptors outlive a killed supervisor, so the next mount checks every backing file."""
    fh = node.create()
    node.write(fh, b"content")
    node.close(fh)
    node.write(fh, b"content, and more")
    node.index.close()
    again = Node(tmp_path)
    again.vfs.recover([], fresh_mount=True)
    attr = again.vfs.getattr(fh & FH_INO_MASK)
    assert (attr.size, attr.version) == (17, 2)
    node.index = again.index


def test_backing_files_without_an_inode_are_removed(node: Node, tmp_path: Path) -> None:
    fh = node.create()
    node.write(fh, b"content")
    node.close(fh)
    ino = fh & FH_INO_MASK
    os.unlink(tmp_path / "arena" / "data" / str(ino))
    (tmp_path / "arena" / "data" / "99999").write_bytes(b"nobody's")
    node.index.close()
    again = Node(tmp_path)
    node.index = again.index
    again.vfs.recover([], fresh_mount=True)
    assert again.arena.inodes() == [], "a backing file without an inode is removed"
    assert again.vfs.getattr(ino).size == 7, "the inode of a lost backing file stays"


@pytest.mark.parametrize(
    "change",
    [Change(mode=0o600), Change(uid=1), Change(atime_ns=5, mtime_ns=5)],
    ids=["mode", "owner", "times"],
)
def test_chmod_before_close_does_not_hide_a_write(node: Node, change: Change) -> None:
    """rsync and cp -p do this: write, fchmod or futimens, close."""
    fh = node.create()
    node.write(fh, b"one")
    node.close(fh)
    ino = fh & FH_INO_MASK
    again = node.run(node.vfs.open(ino, os.O_WRONLY, OP))
    node.write(again, b"two")
    before = len(node.ended)
    node.run(node.vfs.setattr(ino, change, OP))
    node.close(again)
    assert len(node.ended) == before + 1
    assert node.ended[-1] == (ino, node.vfs.getattr(ino).version)
    # another close without a write completes no version
    node.close(node.run(node.vfs.open(ino, os.O_WRONLY, OP)))
    assert len(node.ended) == before + 1


def fail_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the next change of attributes fail, as if etcd or the metadata tmpfs was full."""
    set_attr = node.vfs.catalog.set_attr

    async def fails(attr: Attr) -> None:
        monkeypatch.setattr(node.vfs.catalog, "set_attr", set_attr)
        raise FsError(errno.ENOSPC)

    monkeypatch.setattr(node.vfs.catalog, "set_attr", fails)


def test_contents_of_a_failed_close_are_published_later(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.close(node.create())
    ino = node.vfs.index.lookup(ROOT_INO, b"f").ino  # type: ignore[union-attr]
    fh = node.run(node.vfs.open(ino, os.O_WRONLY, OP))
    node.write(fh, b"new")
    node.run(node.vfs.setattr(ino, Change(mode=0o600), OP))  # records the new size and time
    before = list(node.ended)
    fail_once(node, monkeypatch)
    with pytest.raises(FsError):
        node.run(node.vfs.flush(fh))
    assert node.ended == before
    node.run(node.vfs.release(fh))
    assert len(node.ended) == len(before) + 1


def test_a_failed_open_leaves_no_open_file(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.close(node.create())
    ino = node.vfs.index.lookup(ROOT_INO, b"f").ino  # type: ignore[union-attr]
    fail_once(node, monkeypatch)
    with pytest.raises(FsError):
        node.run(node.vfs.open(ino, os.O_WRONLY | os.O_TRUNC, OP))
    assert not node.vfs.open_files.is_open(ino)
