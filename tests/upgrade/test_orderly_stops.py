"""The copy on the disk and the intent that earlier commits have written still open.

`python -m tests.upgrade.test_orderly_stops COMMIT` records both with this checkout, as root.
"""

import contextlib
import os
import random
import stat
import sys
import tempfile
from pathlib import Path

import pytest

from fs.storage.base import OWNER_KEY
from fs.storage.directory.store import DirectoryStore
from fs.storage.intents import INTENTS, Intent, NameChange, finish_intents, read_intents
from fs.storage.manifests import write_record
from tests.mount.test_store_rights import ACCESS_ACL, facts, meta_of, random_acl
from tests.support import harness
from tests.support.services.etcd import EtcdCluster
from tests.support.services.rgw import Rgw
from tests.upgrade import record
from tests.upgrade.files import change, describe, expected, fill
from tests.upgrade.site import RECORDINGS, Site, read_recording

RECORDS = RECORDINGS.with_name("records")
each_commit = pytest.mark.parametrize(
    "folder", sorted(path.parent for path in RECORDS.glob("*/rebooted.xz")), ids=os.path.basename
)


def rebooted(site: Site) -> None:
    """A mount has stopped with pending uploads, and has lost its RAM."""
    record.pending(site)
    site.node("a").index.unlink()


def interrupted(site: Site) -> None:
    """A job has changed `last`, and renamed it to `prev`. Its mount has died before that step."""
    store, meta = DirectoryStore(str(site.store)), meta_of(stat.S_IFREG | 0o640, 0, 0)
    store.put(OWNER_KEY, b"", {})
    etag = store.put("last", b"old", meta)
    changes = [
        NameChange("first", meta=meta, data=b"1"),
        NameChange("prev", meta=meta, data=b"new", predecessor=("last", etag)),
    ]
    write_record(store, f"{INTENTS}1.json", Intent.of((), changes, is_whole=True), 0o600)
    store.put("first", b"1", meta)


@each_commit
def test_mount_uploads_the_files_of_a_copy_on_the_disk(site, folder):
    recording = read_recording(folder, "rebooted")
    assert (list(recording["copies"]), recording["arenas"]) == (["a"], {})
    site.restore(folder, "rebooted")
    for _ in ("the copy", "the bucket alone"):
        mount = site.mount("a", "s3")
        assert describe(mount.path, from_store=True) == expected(fill, change, from_store=True)
        mount.umount()


@each_commit
def test_intent_passes_on_the_rights_of_a_predecessor(site, folder):
    site.restore(folder, "interrupted")
    os.setxattr(site.store / "last", ACCESS_ACL, random_acl(random.Random(1), (4,)))
    (site.store / "last").chmod(0o640)
    (intent,) = read_intents(store := DirectoryStore(str(site.store))).values()
    assert intent.changes[1].predecessor == ("last", store.head("last").etag)
    finish_intents(store, lambda: None)
    assert (site.store / "prev").read_bytes() == b"new"
    assert facts(site.store / "prev") == facts(site.store / "last")


def main() -> None:
    (folder := RECORDS / sys.argv[1]).mkdir()
    os.umask(0o022)
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        base = harness.session_base()
        rgw = stack.enter_context(contextlib.closing(Rgw.start(base / "rgw")))
        etcd = stack.enter_context(contextlib.closing(EtcdCluster(base / "etcd")))
        for scenario in (rebooted, interrupted):
            with contextlib.closing(Site(rgw, etcd, Path(tempfile.mkdtemp(dir=base)))) as site:
                scenario(site)
                site.record(folder / f"{scenario.__name__}.xz")


if __name__ == "__main__":
    main()
