"""Short reads of a file above 512 MiB, in a cluster that also has a node of the previous release."""

import os

from fs.storage.checksums import MAX_BLOCKS, MIN_BLOCK_BYTES
from tests.support.scrape import Scrape
from tests.support.waiting import wait_until
from tests.upgrade.installing import install

SIZE = MAX_BLOCKS * MIN_BLOCK_BYTES + 1
AT = 4 * MIN_BLOCK_BYTES + 4096  # in the first of the two pieces of a block
MARK = b"mark" * 1024


def write_sparse(path) -> None:
    with open(path, "wb") as file:
        file.truncate(SIZE)
        os.pwrite(file.fileno(), MARK, AT)


def fetched_by_read(mount, name: str) -> float:
    """Reads the mark of a file. Returns how many bytes the mount has downloaded for it."""
    before = Scrape.of(mount).value("ckptfs_fetched_bytes_total")
    with open(mount.path / name, "rb", buffering=0) as file:
        assert os.pread(file.fileno(), len(MARK), AT) == MARK
    return Scrape.of(mount).value("ckptfs_fetched_bytes_total") - before


def test_short_read_of_a_large_file_fetches_one_piece(site, tmp_path, previous):
    site.settings = 'replicas = 0\nmetrics = "127.0.0.1:0"\n'
    writer, reader = (site.mount(name, "cluster") for name in "ab")
    site.command = install(tmp_path / "code", previous)
    old = site.mount("old", "cluster")
    write_sparse(writer.path / "new")
    write_sparse(old.path / "old")
    assert fetched_by_read(reader, "old") == MIN_BLOCK_BYTES
    assert "connection from another node ended" not in old.log()
    assert fetched_by_read(reader, "new") == MIN_BLOCK_BYTES
    assert fetched_by_read(old, "new") == MIN_BLOCK_BYTES
    new_digest, old_digest = (
        os.getxattr(reader.path / name, "user.ckptfs.digest") for name in ("new", "old")
    )
    assert new_digest == old_digest


def test_publishing_node_stores_the_table_of_another_node(site):
    site.settings = 'replicas = 0\nmetrics = "127.0.0.1:0"\n'
    publisher = site.mount("a", "cluster", "directory")
    wait_until(lambda: publisher.status()["durable"]["publishing_node"] == "a", "the election")
    writer = site.mount("b", "cluster", "directory")
    write_sparse(writer.path / "large")
    writer.run("wait", "--until", "durable", path="large")
    writer.run("evict", path="large")
    assert fetched_by_read(writer, "large") == MIN_BLOCK_BYTES
    for mount in (writer, publisher):
        mount.umount()
    assert fetched_by_read(site.mount("c", "directory"), "large") == MIN_BLOCK_BYTES
