"""The contract of all object stores. Each test runs on Ceph, a directory (with and without xattrs) and in memory."""

import contextlib
import io
import os
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from fs.storage.base import (
    ABSENT,
    MANIFESTS,
    OWNER_KEY,
    PIECE_TABLES,
    SPARE,
    KeyTaken,
    ObjectChanged,
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadMissing,
)
from replicator.writeback.transfer.multipart import FileBody
from tests.fs.storage.lib import MIB, listed, random_bytes, read

META = {"ckptfs-kind": "file", "ckptfs-mode": "0640", "ckptfs-mtime-ns": "1700000000123456789"}
# Valid file names that are difficult in URLs, XML or headers.
ODD_NAMES = [
    "with space",
    " space at the ends ",
    "a+b",
    "100%",
    "%41%2F%00",
    "a&b=c?d#e;f,g@h:i",
    "ü-é-漢-🙂",
    "e\u0301",  # not normalised
    "\uf780\uf7ff",  # bytes that are not UTF-8
    "cr\rlf\ntab\t",
    "control\x01\x1f\x7f",
    "\ufffe\uffff",
    ".hidden",
    "..two",
    "...",
    "~tilde",
    "quote'\"`",
    "back\\slash",
    "<xml>&amp;]]>",
    "*?[a]{b}|$(c)!^",
    "2~upload",
]


class Slow(io.BytesIO):
    """A body that returns at most 1000 bytes at a time."""

    def __len__(self) -> int:
        return len(self.getvalue())

    def read(self, size: int | None = -1, /) -> bytes:
        return super().read(1000)


def upload(store: ObjectStore, key: str, parts: list[bytes], meta: dict[str, str]) -> str:
    """Uploads *parts* as one object. Returns its ETag."""
    upload_id = store.start(key, meta, len(parts[0]))
    sent = [
        (number, store.put_part(key, upload_id, number, data))
        for number, data in enumerate(parts, 1)
    ]
    return store.complete(key, upload_id, sent)


# whole objects


@pytest.mark.parametrize("size", [0, 1, 65537, 3 * MIB + 5])
def test_read_returns_what_put_stored(store: ObjectStore, size: int) -> None:
    before_ns = time.time_ns()
    data = random_bytes(size)
    etag = store.put("a/file", data, {"ckptfs-kind": "file"})
    info = store.head("a/file")
    assert (info.key, info.size, info.etag) == ("a/file", size, etag)
    assert info.meta == {"ckptfs-kind": "file"}
    assert '"' not in etag and etag
    assert abs(info.modified_ns - before_ns) < 120e9
    assert read(store, "a/file") == data
    assert store.read("a/file", size) == (data, info)


def test_put_accepts_files_and_slow_bodies(store: ObjectStore, tmp_path: Any) -> None:
    data = random_bytes(2 * MIB + 17)
    path = tmp_path / "source"
    path.write_bytes(b"x" * 100 + data + b"y" * 100)
    fd = os.open(path, os.O_RDONLY)
    try:
        body = FileBody(fd, 100, len(data))
        body.read()  # as if an earlier attempt had failed
        store.put("from file", body, {})
        assert body.digest() is not None
    finally:
        os.close(fd)
    assert read(store, "from file") == data
    store.put("slow", Slow(data), {})
    assert read(store, "slow") == data


def test_body_that_ends_early_creates_no_object(store: ObjectStore, tmp_path: Any) -> None:
    path = tmp_path / "source"
    path.write_bytes(random_bytes(MIB))
    store.put("old", b"old", {})
    fd = os.open(path, os.O_RDONLY)
    try:
        with pytest.raises(TransferDamaged):
            store.put("new", FileBody(fd, 0, 3 * MIB), {})
        with pytest.raises(TransferDamaged):
            store.put("old", FileBody(fd, 0, 3 * MIB), {})
    finally:
        os.close(fd)
    with pytest.raises(ObjectMissing):
        store.head("new")
    assert read(store, "old") == b"old"


def test_part_with_another_checksum_is_not_stored(store: ObjectStore, tmp_path: Any) -> None:
    (tmp_path / "source").write_bytes(random_bytes(2 * MIB))
    upload_id = store.start("file", {}, 5 * MIB)
    with open(tmp_path / "source", "rb") as file, pytest.raises(ObjectChanged):
        store.put_part("file", upload_id, 1, FileBody(file.fileno(), 0, 2 * MIB, bytes(16)))
    assert store.parts("file", upload_id) == []
    store.abort("file", upload_id)


def test_put_replaces_bytes_and_metadata(store: ObjectStore) -> None:
    first = store.put("file", b"one", {"ckptfs-a": "1", "ckptfs-b": "2"})
    second = store.put("file", b"two!", {"ckptfs-a": "3"})
    assert first != second
    assert store.head("file").meta == {"ckptfs-a": "3"}
    assert read(store, "file") == b"two!"
    assert listed(store) == (["file"], [])


def test_metadata_of_maximum_size_is_stored(store: ObjectStore) -> None:
    meta = {f"ckptfs-{name}": name * 250 for name in "abcdefg"}
    meta["ckptfs-last"] = "".join(map(chr, range(33, 127)))
    assert 1900 < sum(len(name) + len(value) for name, value in meta.items()) <= 2048
    store.put("put", b"x", meta)
    assert store.head("put").meta == meta
    upload(store, "upload", [b"x"], meta)
    assert store.head("upload").meta == meta
    store.copy("put", "copy", meta, None)
    assert store.head("copy").meta == meta


@pytest.mark.parametrize("name", ODD_NAMES)
def test_unusual_names_are_kept(store: ObjectStore, name: str) -> None:
    key = f"dir {name}/{name}"
    etag = store.put(key, b"put", {"ckptfs-a": "b"})
    assert store.head(key).key == key
    assert read(store, key) == b"put"
    assert listed(store, deep=True) == ([key], [])
    assert listed(store) == ([], [f"dir {name}/"])
    assert listed(store, f"dir {name}/") == ([key], [])
    store.copy(key, key + "c", {}, etag)
    upload_id = store.start(key + "m", {}, 5 * MIB)
    assert [found.upload_id for found in store.uploads(key + "m")] == [upload_id]
    assert store.uploads(key) == []
    part = store.put_part(key + "m", upload_id, 1, b"part")
    assert [found.number for found in store.parts(key + "m", upload_id)] == [1]
    store.complete(key + "m", upload_id, [(1, part)])
    assert listed(store, deep=True)[0] == [key, key + "c", key + "m"]
    assert read(store, key + "c") == b"put" and read(store, key + "m") == b"part"
    for gone in (key, key + "c", key + "m"):
        store.delete(gone)
    assert listed(store, deep=True) == ([], [])


def test_key_of_maximum_length_is_accepted(store: ObjectStore) -> None:
    length = min(1024, store.limits.max_key_bytes)
    key = "/".join(["ü" * 100] * 12).encode()[:length].decode(errors="ignore")
    key = key.rstrip("/")
    key += "x" * (length - len(key.encode()))
    assert len(key.encode()) == length
    store.put(key, b"x", {})
    upload(store, key, [b"y"], {})
    assert listed(store, deep=True)[0] == [key]
    assert read(store, key) == b"y"
    store.delete(key)


def test_delete_twice_succeeds(store: ObjectStore) -> None:
    store.put("a/b/file", b"x", {})
    store.delete("a/b/file")
    store.delete("a/b/file")
    store.delete("never/there")
    assert listed(store) == ([], [])
    for call in (
        lambda: store.head("a/b/file"),
        lambda: store.read("a/b/file", 10),
        lambda: store.read_into("a/b/file", 0, memoryview(bytearray(1)), None),
        lambda: store.copy("a/b/file", "c", {}, None),
        lambda: store.head("a"),
        lambda: store.head("a/b/file/below"),
    ):
        with pytest.raises(ObjectMissing, match=re.escape(store.url("a"))):
            call()


# reading


def test_only_existing_ranges_can_be_read(store: ObjectStore) -> None:
    data = random_bytes(100_000)
    store.put("file", data, {})
    for offset, length in [(0, 1), (99_999, 1), (0, 100_000), (1234, 70_000), (500, 0)]:
        assert read(store, "file", offset, length) == data[offset : offset + length]
    for offset, length in [(0, 100_001), (99_999, 2), (100_000, 1), (200_000, 5)]:
        with pytest.raises(TransferDamaged, match="file"):
            read(store, "file", offset, length)
    with pytest.raises(TransferDamaged, match="file"):
        store.read("file", 99_999)


def test_read_of_replaced_version_fails(store: ObjectStore) -> None:
    old = store.put("file", b"one", {})
    new = store.put("file", b"two", {})
    buffer = bytearray(3)
    with pytest.raises(ObjectChanged, match="file"):
        store.read_into("file", 0, memoryview(buffer), old)
    assert buffer == bytes(3)
    store.read_into("file", 0, memoryview(buffer), new)
    assert buffer == b"two"
    store.read_into("file", 1, memoryview(buffer)[:2], None)
    assert buffer == b"woo"
    with pytest.raises(ObjectChanged, match="file"):
        store.copy("file", "copy", {}, old)
    with pytest.raises(ObjectMissing):
        store.head("copy")


# directories


def test_directories_have_keys_that_end_in_a_slash(store: ObjectStore) -> None:
    meta = {"ckptfs-kind": "directory", "ckptfs-mode": "0750"}
    store.put("a/", b"", meta)
    store.put("a/b/", b"", {})
    store.put("a/b/file", b"x", {})
    store.put("a/b/", b"", meta)  # again, while it is not empty
    assert store.head("a/").size == 0 and store.head("a/").meta == meta
    assert store.head("a/b/").meta == meta
    assert listed(store) == ([], ["a/"])
    assert listed(store, "a/") == (["a/"], ["a/b/"])
    assert listed(store, "a/b/") == (["a/b/", "a/b/file"], [])
    assert listed(store, deep=True) == (["a/", "a/b/", "a/b/file"], [])
    store.copy("a/", "c/", {"ckptfs-x": "y"}, None)
    assert store.head("c/").meta == {"ckptfs-x": "y"}
    store.copy("c/", "c/", {"ckptfs-x": "z"}, store.head("c/").etag)
    assert store.head("c/").meta == {"ckptfs-x": "z"}
    store.delete("a/b/")  # the file in it remains
    with pytest.raises(ObjectMissing):
        store.head("a/b/")
    assert listed(store, deep=True) == (["a/", "a/b/file", "c/"], [])
    store.delete("a/b/file")
    assert listed(store, deep=True) == (["a/", "c/"], [])
    store.delete("a/")
    store.delete("c/")
    assert listed(store) == ([], [])


# listings


def test_listing_pages_are_in_key_order(store: ObjectStore) -> None:
    store.page_size = 3  # type: ignore[attr-defined]
    rng = random.Random(7)
    keys = {
        f"{a}{b}"
        for a in ("", "d/", "d.x/", "d/e/", "d0/", "é/", "\uf780/", "x\x01/")
        for b in ("a", "b", "b.c", "z z", "~", "\ufffd", "🙂")
    }
    keys |= {"d/", "d/e/", "empty/"}
    shuffled = sorted(keys)
    rng.shuffle(shuffled)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda key: store.put(key, b"", {}), shuffled))
    in_order = sorted(keys, key=lambda key: key.encode())
    assert listed(store, deep=True) == (in_order, [])
    below = [key for key in in_order if key.startswith("d/")]
    assert listed(store, "d/", deep=True) == (below, [])
    for prefix in ("", "d/", "d/e/", "x\x01/", "nothing/"):
        below = [key.removeprefix(prefix) for key in in_order if key.startswith(prefix)]
        objects = [prefix + key for key in below if "/" not in key]
        prefixes = [
            prefix + name + "/"
            for name in dict.fromkeys(k.partition("/")[0] for k in below if "/" in k)
        ]
        assert listed(store, prefix) == (objects, prefixes), prefix


def test_listing_agrees_with_head(store: ObjectStore) -> None:
    store.put("a/put", b"x" * 10, META)
    upload(store, "a/upload", [b"y" * 20], META)
    store.copy("a/put", "a/copy", META, None)
    found = {each.key: each for each in store.list("a/").objects}
    assert set(found) == {"a/put", "a/upload", "a/copy"}
    for key, each in found.items():
        info = store.head(key)
        assert (each.size, each.etag) == (info.size, info.etag)
        assert abs(each.modified_ns - info.modified_ns) < 1e9  # HEAD gives whole seconds


def test_listing_distinguishes_symlinks_from_files(store: ObjectStore) -> None:
    symlink = {"ckptfs-kind": "symlink"}
    for key in ("d/file", "d/link", "d/removed", "e/link"):
        store.put(key, b"target", META if key == "d/file" else symlink)
    store.copy("d/removed", "d/moved", symlink, None)
    store.delete("d/removed")
    store.put("d/removed", b"target", META)
    found = store.list("d/").objects + store.list("", deep=True).objects
    links = {each.key for each in found if each.maybe_symlink}
    assert links == {"d/link", "d/moved", "e/link"}


# multipart uploads


def test_multipart_upload_creates_the_object_at_the_end(store: ObjectStore) -> None:
    least = store.limits.min_part_bytes
    pieces = [random_bytes(max(least, MIB)), random_bytes(max(least, MIB)), random_bytes(12345)]
    store.put("file", b"old contents", {})
    upload_id = store.start("file", META, len(pieces[0]))
    etags: dict[int, str] = {}
    for number in (3, 1):  # parts may arrive in any order
        etags[number] = store.put_part("file", upload_id, number, pieces[number - 1])
    assert [(part.number, part.size, part.etag) for part in store.parts("file", upload_id)] == [
        (1, len(pieces[0]), etags[1]),
        (3, len(pieces[2]), etags[3]),
    ]
    store.put_part("file", upload_id, 2, random_bytes(least))
    etags[2] = store.put_part(
        "file", upload_id, 2, Slow(pieces[1])
    )  # the last upload of a part counts
    assert [part.size for part in store.parts("file", upload_id)] == [len(p) for p in pieces]
    assert read(store, "file") == b"old contents"
    etag = store.complete("file", upload_id, sorted(etags.items()))
    info = store.head("file")
    assert (info.etag, info.size, info.meta) == (etag, sum(map(len, pieces)), META)
    assert read(store, "file") == b"".join(pieces)
    assert (
        read(store, "file", len(pieces[0]) - 5, 10)
        == (pieces[0] + pieces[1])[len(pieces[0]) - 5 :][:10]
    )
    assert store.uploads("file") == []


@pytest.mark.parametrize("order", [(1, 2, 3, 4), (4, 3, 2, 1), (2, 4, 1, 3)])
def test_parts_can_arrive_in_any_order(store: ObjectStore, order: tuple[int, ...]) -> None:
    size = max(store.limits.min_part_bytes, 100_000)
    pieces = [random_bytes(size) for _ in range(3)] + [random_bytes(777)]
    upload_id = store.start("file", META, size)
    etags = {n: store.put_part("file", upload_id, n, pieces[n - 1]) for n in order}
    store.complete("file", upload_id, sorted(etags.items()))
    assert read(store, "file") == b"".join(pieces)


def test_complete_can_be_repeated(store: ObjectStore) -> None:
    upload_id = store.start("file", META, 5 * MIB)
    part = store.put_part("file", upload_id, 1, b"bytes")
    etag = store.complete("file", upload_id, [(1, part)])
    with contextlib.suppress(UploadMissing):  # some stores remember completed uploads
        assert store.complete("file", upload_id, [(1, part)]) == etag
    info = store.head("file")
    assert (info.etag, info.meta) == (etag, META)
    assert read(store, "file") == b"bytes"


def test_aborted_upload_does_not_exist(store: ObjectStore) -> None:
    upload_id = store.start("a/file", {}, 5 * MIB)
    part = store.put_part("a/file", upload_id, 1, b"bytes")
    store.abort("a/file", upload_id)
    store.abort("a/file", upload_id)
    assert store.uploads("a/file") == []
    for call in (
        lambda: store.complete("a/file", upload_id, [(1, part)]),
        lambda: store.put_part("a/file", upload_id, 1, b"bytes"),
        lambda: store.parts("a/file", upload_id),
        lambda: store.parts("a/file", "never-there"),
        lambda: store.put_part("a/file", "never-there", 1, b"bytes"),
        lambda: store.complete("a/file", "never-there", [(1, part)]),
    ):
        with pytest.raises(UploadMissing, match="a/file"):
            call()
    store.abort("a/file", "never-there")
    assert listed(store, deep=True) == ([], [])


def test_complete_with_unknown_etags_fails(store: ObjectStore) -> None:
    upload_id = store.start("file", {}, 5 * MIB)
    store.put_part("file", upload_id, 1, b"bytes")
    with pytest.raises(UploadMissing):
        store.complete("file", upload_id, [(1, "0" * 32)])
    with pytest.raises(UploadMissing):
        store.complete(
            "file", upload_id, [(1, store.parts("file", upload_id)[0].etag), (2, "0" * 32)]
        )
    with pytest.raises(ObjectMissing):
        store.head("file")


def test_unfinished_uploads_are_listed_by_key(store: ObjectStore) -> None:
    started_ns = time.time_ns()
    ids: dict[str, set[str]] = {}
    for key in ["ckpt/a", "ckpt/ab", "ckpt/a/b", "ckpt/b", "ckpt/b", "ckpt/b", "ckpt/ü +%"]:
        ids.setdefault(key, set()).add(store.start(key, {}, 5 * MIB))
    for key, expected in ids.items():
        found = store.uploads(key)
        assert {each.upload_id for each in found} == expected
        assert all(each.started_ns and abs(each.started_ns - started_ns) < 120e9 for each in found)
    assert store.uploads("ckpt/") == store.uploads("nothing") == []
    for key, expected in ids.items():
        for upload_id in expected:
            store.abort(key, upload_id)
        assert store.uploads(key) == []


def test_parts_are_listed_across_pages(store: ObjectStore) -> None:
    store.page_size = 2  # type: ignore[attr-defined]
    upload_id = store.start("file", {}, 5 * MIB)
    etags = [store.put_part("file", upload_id, n, bytes([n]) * n) for n in range(1, 8)]
    found = store.parts("file", upload_id)
    assert [(p.number, p.size, p.etag) for p in found] == list(
        zip(range(1, 8), range(1, 8), etags, strict=True)
    )


# copies


def test_copy_creates_an_object_with_new_metadata(store: ObjectStore) -> None:
    data = random_bytes(50_000)
    etag = store.put("a/file", data, META)
    made = store.copy("a/file", "b/c/file", {"ckptfs-mode": "0600"}, etag)
    info = store.head("b/c/file")
    assert (info.etag, info.size, info.meta) == (made, len(data), {"ckptfs-mode": "0600"})
    assert read(store, "b/c/file") == data
    assert store.head("a/file").meta == META
    store.copy("b/c/file", "a/file", {}, None)  # replaces an object
    assert store.head("a/file").meta == {}
    store.delete("b/c/file")
    assert read(store, "a/file") == data


def test_copy_onto_itself_changes_only_metadata(store: ObjectStore) -> None:
    data = random_bytes(50_000)
    etag = store.put("file", data, META)
    changed = {"ckptfs-mode": "0600", "ckptfs-mtime-ns": "1600000000000000000"}
    for meta in (changed, META, {}):
        etag = store.copy("file", "file", meta, etag)
        assert store.head("file") == store.read("file", len(data))[1]
        assert store.head("file").meta == meta and store.head("file").etag == etag
        assert read(store, "file") == data


@pytest.mark.parametrize("target", ["copy", "file"])
def test_large_objects_are_copied_in_parts(store: ObjectStore, target: str) -> None:
    store.limits = store.limits._replace(max_copy_bytes=MIB)
    store.copy_part_bytes = 5 * MIB  # type: ignore[attr-defined]
    data = random_bytes(11 * MIB)
    etag = store.put("file", data, META)
    made = store.copy("file", target, {"ckptfs-a": "b"}, etag)
    assert store.head(target).etag == made
    assert store.head(target).meta == {"ckptfs-a": "b"}
    assert read(store, target) == data
    assert store.uploads(target) == []
    with pytest.raises(ObjectChanged):
        store.copy("file", target, {}, "0" * 32)


# concurrency


def test_concurrent_calls_do_not_disturb_each_other(store: ObjectStore) -> None:
    least = max(store.limits.min_part_bytes, 100_000)

    def one(number: int) -> None:
        data = random.Random(number).randbytes(2000 + number)
        key = f"dir {number % 3}/{number}"
        for _ in range(3):
            store.put(key, data, {"ckptfs-n": str(number)})
            assert read(store, key) == data
        store.copy(key, f"{key}.copy", {}, None)
        store.delete(f"{key}.copy")
        if number % 4 == 0:
            upload(store, f"{key}.upload", [data * (least // len(data) + 1), data], {})
        store.delete(key)

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(one, range(24)))
    assert listed(store, deep=True)[0] == sorted(f"dir {n % 3}/{n}.upload" for n in range(0, 24, 4))


def test_readers_never_see_a_mix_of_versions(store: ObjectStore) -> None:
    versions = [bytes([n]) * 200_000 for n in range(8)]
    store.put("file", versions[0], {})
    seen = 0

    def write() -> None:
        for version in versions[1:] * 3:
            store.put("file", version, {"ckptfs-n": str(version[0])})

    with ThreadPoolExecutor(2) as pool:
        writing = pool.submit(write)
        while not writing.done() or not seen:  # the writer can finish before the first read
            try:
                data, info = store.read("file", MIB)
                assert data in versions
                assert info.meta in ({}, {"ckptfs-n": str(data[0])})
                buffer = bytearray(200_000)
                store.read_into("file", 0, memoryview(buffer), info.etag)
                assert bytes(buffer) == data
                seen += 1
            except ObjectChanged:
                pass
            except StoreError as error:  # Ceph may answer 500 while an object is replaced
                assert type(error) is StoreError
        writing.result()
    assert read(store, "file") == versions[-1]


# errors


def test_errors_name_the_object(store: ObjectStore) -> None:
    with pytest.raises(StoreError) as caught:
        store.head("some/where")
    assert store.url("some/where") in str(caught.value)
    assert store.url("some/where").startswith(store.describe())
    with pytest.raises(StoreRefused):
        store.put("x" * 5000, b"", {})
    store.check()


@pytest.mark.parametrize("folder", [MANIFESTS, SPARE, PIECE_TABLES])
def test_hidden_objects_are_listed_only_on_request(store: ObjectStore, folder: str) -> None:
    assert listed(store, folder, deep=True) == ([], [])
    store.put("file", b"data", {})
    store.put(folder + "a", b"1", {})
    store.copy("file", folder + "run/b", {}, None)
    assert listed(store, folder, deep=True) == ([folder + "a", folder + "run/b"], [])
    assert listed(store) == listed(store, deep=True) == (["file"], [])
    assert store.read(folder + "run/b", 10)[0] == b"data"
    store.delete(folder + "run/b")
    assert listed(store, folder, deep=True) == ([folder + "a"], [])


@pytest.mark.parametrize("operation", ["put", "complete", "copy"])
def test_only_the_expected_object_is_changed(store: ObjectStore, operation: str) -> None:
    def write(data: bytes, expect: str) -> str:
        if operation == "put":
            return store.put("file", data, {}, expect)
        if operation == "copy":
            return store.copy("source", "file", {}, store.put("source", data, {}), expect)
        upload_id = store.start("file", {}, 5 * MIB)
        part = store.put_part("file", upload_id, 1, data)
        return store.complete("file", upload_id, [(1, part)], expect)

    store.put(OWNER_KEY, b"{}", {}, ABSENT)
    first = write(b"first", ABSENT)
    second = write(b"second", first)
    for outdated in (ABSENT, first):
        with pytest.raises(KeyTaken):
            write(b"third", outdated)
        with pytest.raises(KeyTaken):
            store.delete("file", outdated)
    assert read(store, "file") == b"second"
    store.delete("file", second)
    store.delete("file", second)
    with pytest.raises(KeyTaken):
        write(b"third", second)
    write(b"fourth", ABSENT)
    assert read(store, "file") == b"fourth"


def test_copies_keep_the_metadata_of_other_programs(store: ObjectStore) -> None:
    store.put("file", b"data", {"author": "lab", "ckptfs-uid": "1"})
    for key in ("other", "file"):
        store.copy("file", key, META, None)
        assert store.head(key).meta == {"author": "lab"} | META
