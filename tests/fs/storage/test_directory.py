"""The directory store: files on disk, changes by other programs, and disks that fail."""

import errno
import os
import shutil
import stat
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from fs.storage.base import ObjectMissing, StoreError, StoreFailed, StoreRefused, UploadMissing
from fs.storage.directory import attributes, directories, parts, tree
from fs.storage.directory.attributes import HIDDEN
from fs.storage.directory.store import DirectoryStore
from fs.storage.object_metadata import metadata_of
from fs.types import Attr
from tests.fs.storage.lib import MIB, listed, read
from tests.support.waiting import DEADLINE_S

MTIME_NS = 1_700_000_000_123_456_789


def meta_of(mode: int, uid: int = 0, gid: int = 0) -> dict[str, str]:
    """Returns the metadata that uploads have."""
    return metadata_of(
        Attr(
            ino=5,
            mode=mode,
            nlink=1,
            uid=uid,
            gid=gid,
            rdev=0,
            size=0,
            blocks=0,
            atime_ns=0,
            mtime_ns=MTIME_NS,
            ctime_ns=0,
            version=1,
        ),
        None,
    )


@pytest.fixture
def root(tmp_path: Path) -> Path:
    directory = tmp_path / "tier"
    directory.mkdir()
    return directory


@pytest.fixture(params=["xattrs", "sidecars"])
def store(request: pytest.FixtureRequest, root: Path) -> DirectoryStore:
    return DirectoryStore(str(root), use_xattrs=request.param == "xattrs")


def names_below(root: Path) -> list[str]:
    """Returns the visible paths below *root*."""
    return sorted(
        str(path.relative_to(root)) for path in root.rglob("*") if HIDDEN not in path.parts
    )


def leftovers(root: Path) -> list[Path]:
    """Returns the hidden files that belong to no object."""
    return [p for p in (root / HIDDEN).rglob("*") if p.is_file() and p.parent.name != "meta"]


def test_objects_are_plain_files(store: DirectoryStore, root: Path) -> None:
    store.put("run/", b"", meta_of(stat.S_IFDIR | 0o750))
    store.put("run/step 1/model.pt", b"weights", meta_of(stat.S_IFREG | 0o640, 1234, 5678))
    upload_id = store.start("run/large", meta_of(stat.S_IFREG | 0o4444), 5 * MIB)
    part = store.put_part("run/large", upload_id, 1, b"part")
    store.complete("run/large", upload_id, [(1, part)])
    assert names_below(root) == ["run", "run/large", "run/step 1", "run/step 1/model.pt"]
    assert (root / "run/step 1/model.pt").read_bytes() == b"weights"
    status = (root / "run/step 1/model.pt").stat()
    assert (status.st_mtime_ns, stat.S_IMODE(status.st_mode)) == (MTIME_NS, 0o640)
    if os.geteuid() == 0:
        assert (status.st_uid, status.st_gid) == (1234, 5678)
    assert stat.S_IMODE((root / "run").stat().st_mode) == 0o750
    assert stat.S_IMODE((root / "run/large").stat().st_mode) == 0o444
    assert stat.S_IMODE((root / HIDDEN).stat().st_mode) == 0o700
    assert leftovers(root) == []


def test_names_that_are_not_utf8_are_kept(store: DirectoryStore, root: Path) -> None:
    store.put("caf\uf7e9/\uf7ff", b"x", {})
    assert os.listdir(os.fsencode(root / os.fsdecode(b"caf\xe9"))) == [b"\xff"]
    assert listed(store, deep=True) == (["caf\uf7e9/\uf7ff"], [])
    (root / os.fsdecode(b"other\xfe")).write_bytes(b"y")
    assert read(store, "other\uf7fe") == b"y"


@pytest.mark.parametrize(
    "key", ["..", "../x", "a/../x", "a/./x", "a//b", "/a", "a\0b", "x" * 256, HIDDEN, HIDDEN + "/x"]
)
def test_keys_outside_the_directory_are_refused(
    store: DirectoryStore, root: Path, key: str
) -> None:
    (root.parent / "x").write_bytes(b"not in the store")
    for call in (
        lambda: store.put(key, b"x", {}),
        lambda: store.head(key),
        lambda: store.delete(key),
        lambda: store.start(key, {}, 5 * MIB),
        lambda: store.list(key + "/"),
    ):
        with pytest.raises(StoreRefused):
            call()
    assert names_below(root) == []
    assert (root.parent / "x").read_bytes() == b"not in the store"


def test_symlinks_are_not_followed(store: DirectoryStore, root: Path) -> None:
    (root.parent / "elsewhere").mkdir()
    (root.parent / "elsewhere/file").write_bytes(b"secret")
    (root / "link").symlink_to(root.parent / "elsewhere")
    (root / "file").symlink_to(root.parent / "elsewhere/file")
    os.mkfifo(root / "fifo")
    assert listed(store, deep=True) == (["file", "link"], [])
    assert read(store, "file") == bytes(root.parent / "elsewhere/file")
    for key in ("link/file", "fifo", "link/"):
        with pytest.raises(ObjectMissing):
            store.head(key)
    with pytest.raises(StoreRefused, match="not a directory"):
        store.put("link/new", b"x", {})
    assert os.listdir(root.parent / "elsewhere") == ["file"]
    store.put("file", b"ours", {})  # replaces the link
    assert read(store, "file") == b"ours"
    assert (root.parent / "elsewhere/file").read_bytes() == b"secret"


def test_file_and_directory_cannot_share_a_name(store: DirectoryStore) -> None:
    store.put("a", b"x", {})
    for key in ("a/b", "a/b/c", "a/"):
        with pytest.raises(StoreRefused, match=r"a exists and is not a directory"):
            store.put(key, b"", {})
    store.put("b/c", b"x", {})
    store.put("d/", b"", {})
    for key in ("b", "d"):
        with pytest.raises(StoreRefused, match=f"directory {key}/ exists"):
            store.put(key, b"x", {})
    store.delete("b/c")
    store.delete("d/")
    store.put("b", b"file", {})
    store.delete("a")
    store.put("a/b", b"x", {})
    assert listed(store, deep=True)[0] == ["a/b", "b"]


def test_files_of_other_programs_are_objects(store: DirectoryStore, root: Path) -> None:
    (root / "dir/deep").mkdir(parents=True)
    (root / "dir/file").write_bytes(b"theirs")
    (root / "empty").mkdir()
    (root / "dir/file").chmod(0o654)
    info = store.head("dir/file")
    assert (info.size, info.meta["ckptfs-mode"]) == (6, "0654")
    assert read(store, "dir/file") == b"theirs"
    assert listed(store) == ([], ["dir/", "empty/"])  # also the empty directory
    assert listed(store, deep=True)[0] == ["dir/", "dir/deep/", "dir/file", "empty/"]
    (root / "dir/file").write_bytes(b"longer")
    os.utime(root / "dir/file", ns=(1, 1))
    assert store.head("dir/file").etag != info.etag
    store.delete("dir/file")
    assert names_below(root) == ["dir", "dir/deep", "empty"]


def test_file_changed_by_another_program_loses_metadata(store: DirectoryStore, root: Path) -> None:
    for change in ("write", "replace", "touch"):
        etag = store.put("file", b"ours", {"ckptfs-a": "b"})
        if change == "write":
            (root / "file").write_bytes(b"data")
        elif change == "replace":
            (root.parent / "new").write_bytes(b"data")
            os.replace(root.parent / "new", root / "file")
        else:
            os.utime(root / "file", ns=(1, 1))
        info = store.head("file")
        assert "ckptfs-a" not in info.meta and info.etag != etag, change
        assert store.list("").objects[0].etag == info.etag


def test_copied_directory_keeps_metadata(root: Path) -> None:
    store = DirectoryStore(str(root))
    store.put("a/", b"", {"ckptfs-kind": "directory"})
    store.put("a/file", b"x" * 1000, meta_of(stat.S_IFREG | 0o600))
    info = store.head("a/file")
    subprocess.run(["cp", "-a", root, f"{root}2"], check=True, timeout=DEADLINE_S)
    copy = DirectoryStore(f"{root}2")
    assert copy.head("a/file") == info
    assert copy.head("a/").meta == {"ckptfs-kind": "directory"}


def test_sidecar_is_deleted_with_its_file(root: Path) -> None:
    store = DirectoryStore(str(root), use_xattrs=False)
    for n in range(3):
        store.put("a/file", bytes([n]) * (n + 1), {"ckptfs-n": str(n)})
        store.put("a/", b"", {"ckptfs-n": str(n)})
        store.copy("a/file", "a/file", {"ckptfs-mtime-ns": str(10**18 + n)}, None)
    assert len(list((root / HIDDEN / "meta").iterdir())) == 2
    assert store.head("a/file").meta == {"ckptfs-mtime-ns": str(10**18 + 2)}
    store.delete("a/file")
    store.delete("a/")
    assert list((root / HIDDEN / "meta").iterdir()) == []


def test_metadata_too_large_for_an_xattr_is_stored(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = DirectoryStore(str(root))
    store.put("file", b"x", {"ckptfs-a": "old"})
    store.put("dir/", b"", {"ckptfs-a": "old"})

    def full(*args: object) -> None:
        raise OSError(errno.ENOSPC, "no space in the inode")

    monkeypatch.setattr(attributes.os, "setxattr", full)
    store.copy("file", "file", {"ckptfs-a": "new"}, None)
    store.put("dir/", b"", {"ckptfs-a": "new"})
    assert store.head("file").meta == store.head("dir/").meta == {"ckptfs-a": "new"}
    monkeypatch.undo()
    store.copy("file", "file", {"ckptfs-a": "newer"}, None)
    assert store.head("file").meta == {"ckptfs-a": "newer"}


def test_damaged_metadata_are_ignored(root: Path) -> None:
    store = DirectoryStore(str(root))
    store.put("file", b"x", {"ckptfs-a": "b"})
    for damage in (b"", b"{", b"[]", b'{"etag":1}', b"\xff"):
        os.setxattr(root / "file", attributes.XATTR, damage)
        assert "ckptfs-a" not in store.head("file").meta


def test_only_a_whole_file_can_be_completed(root: Path) -> None:
    store = DirectoryStore(str(root))
    upload_id = store.start("file", {}, 1000)
    etags = [
        (n, store.put_part("file", upload_id, n, bytes(size)))
        for n, size in ((1, 1000), (2, 9), (3, 9))
    ]
    with pytest.raises(StoreRefused, match="parts of 1000"):
        store.put_part("file", upload_id, 4, bytes(1001))
    for chosen in ([], etags, etags[1:], [etags[0], etags[2]]):
        with pytest.raises(UploadMissing):
            store.complete("file", upload_id, chosen)
    store.complete("file", upload_id, etags[:2])
    assert read(store, "file") == bytes(1009)
    assert leftovers(root) == []


def test_upload_continues_after_a_restart(root: Path) -> None:
    store = DirectoryStore(str(root))
    upload_id = store.start("file", {"ckptfs-a": "b"}, 5)
    etags = [(1, store.put_part("file", upload_id, 1, b"12345"))]
    again = DirectoryStore(str(root))
    assert [part.etag for part in again.parts("file", upload_id)] == [etags[0][1]]
    etags.append((2, again.put_part("file", upload_id, 2, b"678")))
    again.complete("file", upload_id, etags)
    assert again.read("file", 10)[0] == b"12345678"
    assert again.head("file").meta == {"ckptfs-a": "b"}


def test_half_written_part_does_not_count(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = DirectoryStore(str(root))
    upload_id = store.start("file", {}, 5 * MIB)
    etag = store.put_part("file", upload_id, 1, b"old" * 1000)
    monkeypatch.setattr(
        parts.os, "fdatasync", lambda fd: (_ for _ in ()).throw(OSError(errno.EIO, "broken"))
    )
    with pytest.raises(StoreError, match="broken"):
        store.put_part("file", upload_id, 1, b"new" * 1000)
    monkeypatch.undo()
    assert store.parts("file", upload_id) == []
    with pytest.raises(UploadMissing):
        store.complete("file", upload_id, [(1, etag)])


def test_old_temporary_files_are_removed(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = DirectoryStore(str(root))
    store.put("file", b"x", {})
    left = root / HIDDEN / "tmp" / "left"
    left.write_bytes(b"half")
    (root / HIDDEN / "tmp" / "dead-upload").mkdir()
    store.check()
    assert len(leftovers(root)) == 1
    monkeypatch.setattr(directories.time, "time", lambda: time.time_ns() / 1e9 + 2 * 86400)
    store.check()
    assert list((root / HIDDEN / "tmp").iterdir()) == []
    assert read(store, "file") == b"x"


def all_calls(store: DirectoryStore) -> list[object]:
    return [
        store.check,
        lambda: store.put("a/file", b"x", {}),
        lambda: store.head("a/file"),
        lambda: store.read("a/file", 10),
        lambda: store.read_into("a/file", 0, memoryview(bytearray(1)), None),
        lambda: store.list(""),
        lambda: store.list("a/", deep=True),
        lambda: store.copy("a/file", "b", {}, None),
        lambda: store.delete("a/file"),
        lambda: store.start("a/file", {}, 5 * MIB),
        lambda: store.uploads("a/file"),
        lambda: store.parts("a/file", "0" * 32),
        lambda: store.abort("a/file", "0" * 32),
    ]


def test_missing_directory_is_refused(store: DirectoryStore, root: Path) -> None:
    root.rmdir()
    for call in all_calls(store):
        with pytest.raises(StoreRefused, match=r"does not exist: create it"):
            call()  # type: ignore[operator]
    assert not root.exists()


def test_unmounted_disk_is_refused(store: DirectoryStore, root: Path) -> None:
    store.put("a/file", b"x", {})
    root.rename(f"{root}.away")
    root.mkdir()
    for call in all_calls(store):
        with pytest.raises(StoreRefused, match=r"was replaced: is its disk still mounted"):
            call()  # type: ignore[operator]
    assert os.listdir(root) == []
    root.rmdir()
    os.rename(f"{root}.away", root)
    assert read(store, "a/file") == b"x"


@pytest.mark.mount
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small disk needs root")
class TestDisksThatFail:
    @pytest.fixture
    def disk(self, tmp_path: Path) -> Iterator[Path]:
        path = tmp_path / "disk"
        path.mkdir()
        done = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=4m", "none", path], timeout=DEADLINE_S, check=False
        )
        if done.returncode:
            pytest.skip("this container may not mount")
        yield path
        subprocess.run(["umount", path], check=True, timeout=DEADLINE_S)

    def test_full_disk_is_temporary_and_loses_nothing(self, disk: Path) -> None:
        store = DirectoryStore(str(disk))
        store.put("file", b"old", {"ckptfs-a": "b"})
        upload_id = store.start("upload", {}, 5 * MIB)
        for call in (
            lambda: store.put("file", bytes(5 * MIB), {}),
            lambda: store.put("new", bytes(5 * MIB), {}),
            lambda: store.put_part("upload", upload_id, 1, bytes(5 * MIB)),
        ):
            with pytest.raises(StoreError, match="No space left") as caught:
                call()
            assert type(caught.value) is StoreFailed
        assert read(store, "file") == b"old" and store.head("file").meta == {"ckptfs-a": "b"}
        assert listed(store, deep=True) == (["file"], [])
        assert store.parts("upload", upload_id) == []
        store.abort("upload", upload_id)
        store.put("new", bytes(2 * MIB), {})  # the disk has space again
        assert leftovers(disk) == []

    def test_read_only_disk_can_be_read(self, disk: Path) -> None:
        store = DirectoryStore(str(disk))
        store.put("file", b"x", {})
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True, timeout=DEADLINE_S)
        for call in (
            lambda: store.put("file", b"y", {}),
            lambda: store.delete("file"),
            lambda: store.start("new", {}, 5 * MIB),
            lambda: store.copy("file", "file", {}, None),
        ):
            with pytest.raises(StoreRefused, match="Read-only"):
                call()
        assert read(store, "file") == b"x"
        store.check()


def test_disk_errors_are_temporary_or_permanent() -> None:
    temporary = [errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EMFILE]
    permanent = [errno.EACCES, errno.EPERM, errno.EROFS, errno.ENAMETOOLONG]
    for code in temporary:
        error = tree.os_error(OSError(code, os.strerror(code)), "storing x")
        assert type(error) is StoreFailed and os.strerror(code) in str(error)
    for code in permanent:
        assert type(tree.os_error(OSError(code, "x"), "storing x")) is StoreRefused


def test_listing_continues_after_changes(store: DirectoryStore, root: Path) -> None:
    store.page_size = 5
    for n in range(20):
        store.put(f"d{n:02}/file", b"x", {})
    page = store.list("", deep=True)
    assert [found.key for found in page.objects] == [f"d{n:02}/file" for n in range(5)]
    shutil.rmtree(root / "d04")
    shutil.rmtree(root / "d05")
    store.put("d01/late", b"x", {})
    store.put("d06/a", b"x", {})
    page = store.list("", deep=True, token=page.next_token)
    keys = [found.key for found in page.objects]
    assert keys == ["d06/a", "d06/file", "d07/file", "d08/file", "d09/file"]
