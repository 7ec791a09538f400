"""Two mounts store one database at the same moment. The commits that lose the name are kept and reported."""

import errno
import os

import pytest

from fs.storage.base import ABSENT, KeyTaken
from fs.storage.directory import atomic_files, crossed_updates
from fs.storage.directory.store import DirectoryStore


@pytest.mark.parametrize("size", [10, 2 * crossed_updates.HEAD_BYTES])
@pytest.mark.parametrize("rival", ["none", "at once", "later"])
def test_an_upload_that_another_replaces_is_reported(tmp_path, monkeypatch, rival, size):
    store, timers = DirectoryStore(str(tmp_path)), []
    monkeypatch.setattr(
        crossed_updates.threading.Timer, "start", lambda timer: timers.append(timer)
    )
    store.put("study", b"first", {})

    def send():
        etag = store.put("study", b"a" * size, {})
        if rival == "at once":
            DirectoryStore(str(tmp_path)).put("study", b"b" * size, {})
        return etag

    crossed = store.updates.crossed
    crossed.upload("study", send, lambda etag: store.head("study").etag != etag, is_edited=True)
    if rival == "later":
        store.put("study", b"b" * size, {})
    for timer in timers[:]:
        timer.function(*timer.args)
    assert [one.is_own for one in crossed.wait_found()] == ([True] if rival == "later" else [])
    assert bool(store.updates.fork_of("study")) == (rival == "at once")
    kept = [path.read_bytes() for path in tmp_path.glob(".study.conflict-*")]
    assert kept == ([b"a" * size] if rival != "none" else [])


def overwrite(text):
    def change(path, _):
        path.write_bytes(text)
        os.utime(path, (5, 5))

    return change


OLD, OURS = b"epoch: 5, rate: 1", b"epoch: 6, rate: 1"
RIVALS = {  # what it does, and the version that is kept after an early and after a late change
    "stale": (overwrite(b"epoch: 5, rate: 2"), OURS, OURS),
    "stale rename": (lambda path, _: rename_into_place(path, OURS), OURS, OURS),
    "same count, or touch": (overwrite(OURS), OURS, None),
    "edit": (overwrite(b"epoch: 6, rate: 2"), OURS, None),
    "append": (overwrite(OURS + b"\n"), None, None),
    "old descriptor": (lambda _, old: old.write(b"!"), OLD + b"!", OLD + b"!"),
    "removal": (lambda path, _: path.unlink(), None, None),
}


@pytest.mark.parametrize("looks_before", [0, 3])
@pytest.mark.parametrize("rival", RIVALS)
def test_upload_is_watched_until_the_job_ends(tmp_path, monkeypatch, rival, looks_before):
    store, timers, path = DirectoryStore(str(tmp_path)), [], tmp_path / "state"
    monkeypatch.setattr(crossed_updates.threading.Timer, "start", lambda one: timers.append(one))
    monkeypatch.setattr(crossed_updates.threading.Timer, "join", lambda *_: None)
    change, *kept = RIVALS[rival]
    path.write_bytes(OLD)
    with path.open("ab", buffering=0) as old:
        store.updates.crossed.upload(
            "state",
            lambda: store.put("state", OURS, {}),
            lambda etag: path.exists() and store.head("state").etag != etag,
            is_edited=False,
        )
        for _ in range(looks_before):
            timers[-1].function(*timers[-1].args)
        change(path, old)
    expected = list(filter(None, [kept[looks_before > 0]]))
    assert len(store.updates.crossed.wait_found()) == len(expected)
    assert [one.read_bytes() for one in tmp_path.glob(".state.conflict-*")] == expected


def rename_into_place(path, text):
    path.with_name("new").write_bytes(text)
    path.with_name("new").rename(path)


def upload(store, size, expect):
    if size < 100:
        return store.put("count", b"j" * size, {}, expect)
    upload_id = store.start("count", {}, size)
    part = store.put_part("count", upload_id, 1, b"j" * size)
    return store.complete("count", upload_id, [(1, part)], expect)


def cannot_exchange(*_):
    raise OSError(errno.EINVAL, "like NFS")


@pytest.mark.parametrize("size", [10, 1000])
@pytest.mark.parametrize(
    ("exists", "renames", "exchanges"),
    [
        *((exists, renames, True) for exists in (False, True) for renames in (0, 1)),
        (True, 2, True),
        (True, 0, False),
        (False, 1, False),
        pytest.param(True, 1, False, marks=pytest.mark.xfail(strict=True, reason="NFS, Lustre")),
    ],
)
def test_upload_replaces_no_file_that_comes_after_its_last_check(
    tmp_path, monkeypatch, size, exists, renames, exchanges
):
    store, path = DirectoryStore(str(tmp_path)), tmp_path / "count"
    expect = store.put("count", b"first", {}) if exists else ABSENT
    store.updates.note("count", None, is_certain=False)
    texts = [b"other %d" % number for number in range(renames)]

    def after_rival(call):
        def late(source, target, **options):
            if (
                texts and target.endswith(b"/count") and source != "/"
            ):  # that one precedes the check
                rename_into_place(path, texts.pop())
            call(source, target, **options)

        return late

    exchange = after_rival(atomic_files.exchange_names) if exchanges else cannot_exchange
    monkeypatch.setattr(atomic_files, "exchange_names", exchange)
    for name in ("link", "replace"):
        monkeypatch.setattr(os, name, after_rival(getattr(os, name)))
    if renames:
        with pytest.raises(KeyTaken):
            upload(store, size, expect)
    else:
        assert upload(store, size, expect) == store.head("count").etag
    assert path.read_bytes() == (b"other 0" if renames else b"j" * size)
    assert path.stat().st_nlink == 1
    left = [one.read_bytes() for one in tmp_path.glob(".ckptfs-tier/**/data*")]
    assert left == [b"j" * size] * (renames > 0 and size > 100)
