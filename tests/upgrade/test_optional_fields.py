"""The last release has written none of the optional fields of docs/internals/formats.md. Its data needs none."""

import contextlib
import sqlite3
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from fs.checkpoints import records
from fs.metadata.store_identity import UNFINISHED_NOTE
from fs.types import STAT_BITS
from replicator.cluster.schema import FORMER, NodeRecord, decode, encode
from tests.upgrade.files import change, describe, expected, fill, write
from tests.upgrade.installing import PREVIOUS
from tests.upgrade.site import read_recording


def stamps(store):
    """Any rewrite, chmod or new metadata of a file changes its stamp."""
    paths = (path for path in store.glob("**/*") if ".ckptfs-tier" not in path.parts)
    files = {path: path.lstat() for path in paths if not path.is_dir()}
    return {path: (one.st_ino, one.st_mode, one.st_ctime_ns) for path, one in files.items()}


def test_a_directory_without_chosen_modes_stays_as_it_is(site):
    rows = read_recording(PREVIOUS, "directory")["store"]
    assert not any(b"chosen" in value for row in rows for value in row[2].values())
    site.restore(PREVIOUS, "directory")
    before, mount = stamps(site.store), site.mount("a", "directory")
    assert describe(mount.path, from_store=True) == expected(fill, from_store=True)
    mount.run("wait")
    assert stamps(site.store) == before

    (mount.path / "x/chmod").chmod(0o640)
    mount.umount()
    assert {path for path, _ in stamps(site.store).items() ^ before.items()} == {
        site.store / "x/chmod"
    }
    assert (site.mount("b", "directory").path / "x/chmod").stat().st_mode == 0o100640


def test_an_index_without_mode_bits_and_note_opens_whole(site):
    site.restore(PREVIOUS, "pending")
    with contextlib.closing(sqlite3.connect(site.node("a").index)) as index:
        assert index.execute("SELECT max(mode) FROM inode").fetchone()[0] <= STAT_BITS
        assert not index.execute("SELECT 1 FROM note WHERE key=?", (UNFINISHED_NOTE,)).fetchall()
    wanted = expected(fill, change, from_store=True)  # the release has read `fill` from its bucket
    assert describe(site.mount("a", "s3").path, from_store=True) == wanted


def replace_secret(top):
    (top / "x/secret").unlink()
    write(top / "x/secret", 55)
    (top / "x/secret").chmod(0o600)


def test_a_cluster_without_former_modes_replaces_a_file(site):
    site.restore(PREVIOUS, "cluster")
    recorded = read_recording(PREVIOUS, "cluster")["etcd"]
    assert not any(key.startswith(FORMER) for key in recorded)
    with ThreadPoolExecutor() as pool:
        a, b = pool.map(lambda name: site.mount(name, "cluster", "s3"), "ab")
    replace_secret(b.path)
    for mount in (a, b):
        mount.run("wait")
    for mount in (a, b):
        mount.umount()
    wanted = expected(fill, change, replace_secret, from_store=True)
    assert describe(site.mount("c", "s3").path, from_store=True) == wanted


@pytest.mark.parametrize("fields", [(("run//a.pt",), True), (("run//a.pt",), True, "step_1")])
def test_a_declared_series_needs_no_label_and_no_mark(fields):
    notes = records.KeeperNotes(recoveries=3, declared={"run/step_#": fields})
    opened = records.unpack(records.KeeperNotes, records.pack(notes))
    assert opened.recoveries == 3
    assert opened.declared == {"run/step_#": records.DeclaredSeries(*fields)}


def test_a_node_without_the_field_recalls_no_directories():
    fields = msgspec.to_builtins(NodeRecord("a:1", "x", recalls_directories=True, arena=7))
    del fields["recalls_directories"]
    opened = decode(NodeRecord, b"node/a", encode(fields))
    assert (opened.arena, opened.recalls_directories) == (7, False)


def test_a_series_needs_no_milestones():
    stored = records.pack({"name": "run/step_#", "is_fixed": False, "homes": ["run/"]})
    assert records.unpack(records.SeriesRecord, stored).milestones == ()
