"""Symlinks and directories that other programs keep under another key. Each new AliasedStore is another process."""

import pytest

from fs.metadata.bucket_entries import read_object
from fs.storage.aliases import AliasedStore
from fs.storage.base import ABSENT, KeyTaken, StoreError
from tests.support.nodes.discovery_node import calls, filled

OURS = {"ckptfs-kind": "file"}


def keys_of(bucket):
    return sorted(bucket._objects)


def complete(store, expect):
    upload_id = store.start("latest", OURS, 1)
    store.complete("latest", upload_id, [(1, store.put_part("latest", upload_id, 1, b"1"))], expect)


CHANGES = {
    "put": lambda store, expect: store.put("latest", b"1", OURS, expect),
    "complete": complete,
    "copy": lambda store, expect: store.copy("other", "latest", OURS, None, expect),
    "delete": lambda store, expect: store.delete("latest", expect),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_removes_only_the_alias_that_it_expects(change):
    bucket = filled({"latest.rclonelink": b"step_1", "other": b"1"})
    etag = AliasedStore(bucket).head("latest").etag
    bucket.put("latest.rclonelink", b"step_2", {})
    with pytest.raises(KeyTaken):
        CHANGES[change](AliasedStore(bucket), etag)
    assert keys_of(bucket) == ["latest.rclonelink", "other"]
    CHANGES[change](AliasedStore(bucket), AliasedStore(bucket).head("latest").etag)
    assert keys_of(bucket) == ["latest"] * (change != "delete") + ["other"]


def test_an_alias_that_a_crash_has_left_goes_with_its_name(monkeypatch):
    bucket = filled({"latest.rclonelink": b"step_1"})

    def crash(*arguments):
        raise StoreError("no answer")

    with monkeypatch.context() as patch, pytest.raises(StoreError):
        patch.setattr(bucket, "delete", crash)
        AliasedStore(bucket).put("latest", b"2", OURS, AliasedStore(bucket).head("latest").etag)
    store = AliasedStore(bucket)
    assert store.read("latest", 10)[0] == b"2"
    page = store.list("")
    assert ([one.key for one in page.objects], page.shadowed) == (
        ["latest"],
        ("latest.rclonelink",),
    )
    store.delete("latest", page.objects[0].etag)
    assert keys_of(bucket) == []


@pytest.mark.parametrize("deep", [False, True])
@pytest.mark.parametrize("page_size", [1, 2, 3, 1000])
def test_pages_have_each_name_once(page_size, deep):
    keys = ["a.b", "a.rclonelink", "b", "b-1", "b.rclonelink", "c_$folder$", "d.rclonelink"]
    store, names, token = AliasedStore(filled(dict.fromkeys(keys, b"1") | {keys[5]: b""})), [], ""
    store.bucket.page_size = page_size
    while token is not None:
        page = store.list("", deep=deep, token=token or None)
        names += [*page.prefixes, *(one.key for one in page.objects)]
        token = page.next_token
    assert sorted(names) == ["a", "a.b", "b", "b-1", "c/", "d"]


def test_listings_ask_once_for_each_link_and_no_more():
    objects = {f"{n}.txt": b"1" for n in range(400)} | {f"{n}_$folder$": b"" for n in range(400)}
    bucket = filled(objects | {f"{n}.rclonelink": b"0.txt" for n in range(40)})
    store = AliasedStore(bucket)
    assert sum(one.maybe_symlink for one in store.list("").objects) == 40
    store.list("", deep=True)
    assert calls(bucket) == {"list": 2, "head": 40}


@pytest.mark.parametrize(
    ("data", "meta", "stays"),
    [(b"", {}, False), (b"1", {}, True), (b"", OURS, True), (b"", {"--symlink-target": "x"}, True)],
)
def test_a_directory_takes_along_only_its_markers(data, meta, stays):
    bucket = filled({"run_$folder$": b"", "run2_$folder$": b""})
    bucket.put("run", data, meta)
    AliasedStore(bucket).delete("run/", ABSENT)
    assert keys_of(bucket) == ["run"] * stays + ["run2_$folder$"]


@pytest.mark.parametrize(
    "header", ["é%25", "Ã©%25", "=?UTF-8?B?w4PCqSUyNQ==?=", "=?UTF-8?Q?=C3=A9%25?=", "%C3%A9%25"]
)
def test_targets_of_geesefs_are_decoded(header):
    bucket = filled({"latest": b""})
    bucket._objects["latest"].meta["--symlink-target"] = header
    assert read_object(bucket, "latest")[1] == "é%".encode()
