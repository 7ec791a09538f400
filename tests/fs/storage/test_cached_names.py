"""A condition holds for the server's file, also if this client has cached another one under its name."""

import contextlib
import os

import pytest

from fs.storage.base import KeyTaken
from fs.storage.directory.store import DirectoryStore
from tests.support.slow_directory import SlowDirectory


@pytest.mark.mount
def test_upload_does_not_replace_the_unseen_save_of_another_node(tmp_path):
    with contextlib.closing(SlowDirectory(tmp_path / "share", os.getuid())) as share:
        store = DirectoryStore(str(share.path))
        store.check()
        etag = store.put("last.pt", b"ours", {})
        etag = store.put("last.pt", b"ours again", {}, etag)
        (share.on_server / "last.pt").rename(share.on_server / "previous.pt")
        (share.on_server / "last.pt").write_bytes(b"theirs")
        with pytest.raises(KeyTaken):
            store.put("last.pt", b"ours later", {}, etag)
        assert store.read("last.pt", 100)[0] == b"theirs"
