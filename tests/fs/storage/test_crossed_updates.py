"""Two mounts store one database at the same moment. The commits that lose the name are kept and reported."""

import pytest

from fs.storage.directory import crossed_updates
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
    for timer in timers:
        timer.function(*timer.args)
    assert [one.is_own for one in crossed.wait_found()] == ([True] if rival == "later" else [])
    assert bool(store.updates.fork_of("study")) == (rival == "at once")
    kept = [path.read_bytes() for path in tmp_path.glob(".study.conflict-*")]
    assert kept == ([b"a" * size] if rival != "none" else [])
