"""The directory store on a shared filesystem: other users, whole seconds, links, appends, and their cost."""

import contextlib
import errno
import itertools
import os
import random
import shutil
import stat

import pytest

from fs.storage.base import (
    ABSENT,
    HIDDEN,
    OWNER_KEY,
    SPARE,
    CannotAppend,
    KeyTaken,
    NewLines,
    ObjectChanged,
    StoreError,
)
from fs.storage.checksums import Digests, digest
from fs.storage.directory import directories
from fs.storage.directory.shared_logs import mixed_etag
from fs.storage.directory.store import DirectoryStore
from fs.storage.object_metadata import digests_as_metadata
from fs.syscalls import libc
from tests.fs.storage.lib import read
from tests.fs.storage.test_contract import upload
from tests.fs.storage.test_directory import meta_of, names_below

FILE, LINK = meta_of(stat.S_IFREG | 0o644), meta_of(stat.S_IFLNK | 0o777)
NOBODY = 65534


@pytest.fixture
def root(tmp_path):
    (tmp_path / "store").mkdir()
    return tmp_path / "store"


@pytest.fixture(params=["local", "like Lustre"])
def store(request, root, monkeypatch):
    utime = os.utime

    def in_seconds(target, times=None, *, ns=(0, 0), **options):
        utime(target, ns=tuple(time_ns - time_ns % 10**9 for time_ns in ns), **options)

    if request.param != "local":
        monkeypatch.setattr(os, "utime", in_seconds)
    return DirectoryStore(str(root), use_xattrs=request.param == "local")


def meta_for(data, block_bytes=16):
    blocks = (digest(data[at : at + block_bytes]) for at in range(0, len(data), block_bytes))
    return FILE | digests_as_metadata(Digests(len(data), block_bytes, b"".join(blocks)))


def snapshot(top):
    return {path: path.lstat().st_ctime_ns for path in (top, *top.rglob("*"))}


def test_no_planted_link_leads_a_change_elsewhere(store, root, tmp_path, monkeypatch):
    """Each entry of a store in turn moves out of it, and leaves a symlink."""
    monkeypatch.setattr(directories, "STALE_S", -60)
    store.put(OWNER_KEY, b"{}", {})
    store.put("a/b/x.log", b"1", meta_for(b"1"))
    store.put("a/b/", b"", {})
    store.copy("a/b/x.log", SPARE + "x", FILE, None)
    upload_id = store.start("a/b/large", FILE, 5)
    parts = [(1, store.put_part("a/b/large", upload_id, 1, b"12345"))]
    (root / HIDDEN / "tmp/old").touch()
    calls = [
        store.check,
        lambda: store.put(OWNER_KEY, b"{}", {}),
        lambda: store.append("a/b/x.log", b"2", meta_for(b"12"), None),
        lambda: store.copy("a/b/x.log", "a/b/x.log", meta_of(stat.S_IFREG | 0o666), None),
        lambda: store.copy("a/b/x.log", "y", FILE, None),
        lambda: store.copy("y", SPARE + "x", FILE, None),
        lambda: store.put_part("a/b/large", upload_id, 2, b"6"),
        lambda: store.complete("a/b/large", upload_id, parts),
        lambda: store.abort("a/b/large", upload_id),
        lambda: upload(store, "a/b/x.log", [b"1"], FILE),
        lambda: store.put("a/b/link", b"x", LINK),
        lambda: store.put("a/b/", b"", meta_of(stat.S_IFDIR | 0o777)),
        lambda: store.set_times("a/b/", {"a/": 1, "a/b/": 1}),
        lambda: store.delete("a/b/x.log"),
        lambda: store.delete("a/b/"),
    ]
    model = shutil.copytree(root, tmp_path / "model")
    for number, path in enumerate(sorted(root.rglob("*"))):
        outside = path.rename(tmp_path / f"outside-{number}")
        path.symlink_to(outside)
        before = snapshot(outside)
        for call in calls:
            with contextlib.suppress(StoreError):
                call()
        assert snapshot(outside) == before, path
        for entry in root.iterdir():
            entry.rename(tmp_path / f"used-{number}-{entry.name}")
        shutil.copytree(model, root, dirs_exist_ok=True)


@pytest.mark.parametrize("meta", [FILE, LINK])
def test_versions_of_one_size_and_second_differ(store, meta):
    first = store.put("latest", b"step_1", meta)
    with pytest.raises(KeyTaken):
        store.put("latest", b"step_2", meta, ABSENT)
    assert (store.head("latest").etag, read(store, "latest")) == (first, b"step_1")
    second = store.put("latest", b"step_2", meta, first)
    assert (store.head("latest").etag, read(store, "latest")) == (second, b"step_2")


def test_symlink_that_a_user_has_changed_stays(store, root):
    etag = store.put("latest", b"step_1", LINK)
    times = (os.lstat(root / "latest").st_mtime_ns,) * 2
    (root / "latest").unlink()
    (root / "latest").symlink_to("step_2")
    os.utime(root / "latest", ns=times, follow_symlinks=False)
    with pytest.raises(KeyTaken):
        store.delete("latest", etag)
    assert os.readlink(root / "latest") == "step_2"


def test_filesystem_without_links_gets_files(store, root, monkeypatch):
    def refuse(*args, **options):
        raise OSError(errno.EPERM, "no links")

    monkeypatch.setattr(os, "symlink", refuse)
    monkeypatch.setattr(os, "link", refuse)
    store.put("latest", b"step_1", LINK)
    store.copy("a", "b", FILE, store.put("a", b"data", FILE))
    assert store.head("latest").meta["ckptfs-kind"] == "symlink"
    assert [(root / name).read_bytes() for name in ("latest", "b")] == [b"step_1", b"data"]


def test_change_of_one_name_leaves_the_other_valid(store, root):
    etag = store.put("a.log", b"1", meta_for(b"1"))
    store.copy("a.log", "b.log", meta_for(b"1"), etag)
    assert (root / "a.log").samefile(root / "b.log")
    before = store.head("b.log")
    with pytest.raises(CannotAppend):
        store.append("a.log", b"2", meta_for(b"12"), etag)
    store.copy("a.log", "a.log", FILE | {"ckptfs-mtime-ns": "5000000000"}, etag)
    assert (root / "a.log").stat().st_mtime == 5
    assert store.head("b.log") == before


def test_spare_copy_is_as_closed_as_its_directory(store, root, monkeypatch):
    monkeypatch.setattr("fs.storage.directory.tree.is_real_root", lambda: False)
    root.chmod(0o755)
    for name, mode in (("open", 0o755), ("closed", 0o700)):
        store.put(f"{name}/", b"", meta_of(stat.S_IFDIR | mode))
        store.copy(f"{name}/w", SPARE + name, FILE, store.put(f"{name}/w", b"data", FILE))
        assert stat.S_IMODE((root / SPARE).stat().st_mode) == mode


def test_directory_is_removed_only_on_request(store, root):
    (root / "theirs").mkdir()
    store.delete("theirs/f", store.put("theirs/f", b"data", FILE))
    assert names_below(root) == ["theirs"]
    (root / "theirs/notes").touch()
    store.delete("theirs/")
    assert names_below(root) == ["theirs", "theirs/notes"]
    store.delete("theirs/notes")
    assert names_below(root) == []


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be squashed")
@pytest.mark.parametrize("use_xattrs", [True, False])
def test_squashed_root_keeps_owners_in_the_metadata(root, use_xattrs):
    root.chmod(0o777)
    fd = os.open(root, os.O_DIRECTORY)  # the directories above it are closed to others
    store = DirectoryStore(f"/proc/self/fd/{fd}", use_xattrs=use_xattrs)
    modes = {"d/": stat.S_IFDIR | 0o550, "d/f": stat.S_IFREG | 0o440, "d/l": stat.S_IFLNK | 0o777}
    libc.setfsuid(NOBODY)
    try:
        for key, mode in modes.items():
            store.put(key, b"" if key == "d/" else b"f", meta_of(mode, 1234, 5678))
        store.copy("d/f", "g", store.head("d/f").meta, None)
        owners = {
            (meta["ckptfs-uid"], meta["ckptfs-gid"]) for *_, meta in map(store.head, [*modes, "g"])
        }
    finally:
        libc.setfsuid(0)
        os.close(fd)
    assert owners == {("1234", "5678")}
    status = (root / "g").stat()
    assert (status.st_uid, status.st_nlink, status.st_mode) == (NOBODY, 2, modes["d/f"])


def test_only_a_proven_continuation_is_appended(store, root):
    rng, data = random.Random(1), b"of an earlier run\n"
    (root / "x.log").write_bytes(data)
    etag = store.head("x.log").etag
    with open(root / "x.log", "rb") as followed:
        for _ in range(30):
            tail, block_bytes = rng.randbytes(rng.randrange(40)), rng.choice((16, 16, 32))
            other = bytearray(data + tail)
            other[rng.randrange(len(other))] ^= 1
            with pytest.raises(CannotAppend):
                store.append("x.log", tail, meta_for(other, block_bytes), etag)
            data += tail
            etag = store.append("x.log", tail, meta_for(data, block_bytes), etag)
        assert followed.read() == data
    with open(root / "x.log", "ab") as file:
        file.write(b"theirs")
    with pytest.raises(KeyTaken):
        store.append("x.log", b"ours", meta_for(data + b"ours"), etag)
    assert read(store, "x.log") == data + b"theirs"


def test_lines_are_added_once_after_those_of_others(store, root):
    etag = store.put("x.log", b"1", meta_for(b"1"))
    with open(root / "x.log", "ab", 0) as theirs:
        theirs.write(b"a")
        for tail in (b"2", b"2", b"23"):  # answers were lost
            store.add_lines("x.log", NewLines(1, b"1", tail), etag)
        theirs.write(b"b")
    mixed = mixed_etag(3, b"123")
    for rewritten, recorded in ((b"0", etag), (b"023", mixed)):
        with pytest.raises(CannotAppend):
            store.add_lines("x.log", NewLines(len(rewritten), rewritten, b"4"), recorded)
    with pytest.raises(ObjectChanged):
        store.read_into("x.log", 0, memoryview(bytearray(3)), mixed)
    store.add_lines("x.log", NewLines(3, b"123", b"4"), mixed)
    assert read(store, "x.log") == b"1a23b4"


def test_interrupted_append_leaves_a_whole_version(store, root):
    def failing(call, calls_left):
        def wrapper(*args, **options):
            if not next(calls_left):
                raise OSError(errno.EIO, "interrupted")
            return call(*args, **options)

        return wrapper

    pwrite, new = os.pwrite, meta_for(b"old new")
    for step in itertools.count():
        etag, calls_left = store.put("x.log", b"old", meta_for(b"old")), itertools.count(-step)
        with pytest.MonkeyPatch.context() as patch, contextlib.suppress(StoreError):
            patch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:2], offset))
            for name in ("pwrite", "fsync", "fdatasync", "utime", "setxattr", "replace", "unlink"):
                patch.setattr(os, name, failing(getattr(os, name), calls_left))
            store.append("x.log", b" new", new, etag)
            break
        data, info = store.read("x.log", 100)
        assert data == (b"old" if info.etag == etag else b"old new")
        assert info.meta["ckptfs-blocks"] == meta_for(data)["ckptfs-blocks"]
        store.append("x.log", b" new", new, info.etag)
        assert (root / "x.log").read_bytes() == b"old new"
    assert step > 5


@pytest.mark.parametrize("name", ["slurm-7.out", "model.pt"])
def test_only_a_log_is_read_while_another_program_appends(store, root, name):
    with open(root / name, "wb", 0) as file:
        file.write(b"one")
        etag, buffer = store.head(name).etag, bytearray(3)
        file.write(b"two")
    with contextlib.suppress(ObjectChanged):
        store.read_into(name, 0, memoryview(buffer), etag)
    assert buffer == (bytes(3) if name == "model.pt" else b"one")
