"""A short read of a large file fetches only verified pieces, and the store's tables follow their objects."""

import errno
import itertools
import random
from pathlib import Path

import pytest
import trio

from fs.errors import FsError
from fs.metadata import object_table
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable
from fs.storage import checksums
from fs.storage.base import PIECE_TABLES, StoreError, StoreRefused
from fs.storage.checksums import MIN_BLOCK_BYTES as PIECE
from fs.storage.checksums import Digests, digest, hash_file, table_bytes_for
from fs.storage.piece_tables import table_key
from tests.support.nodes.durable_node import DurableNode, run
from tests.support.nodes.fetch_node import FetchNode, OddStore

DATA = random.Random(1).randbytes(2 * PIECE + 12345)
OTHER = DATA[::-1]
AT = PIECE + 5000  # in the second piece


@pytest.fixture(autouse=True)
def _one_block(monkeypatch):
    """Makes every file of more than one piece a large file."""
    monkeypatch.setattr(checksums, "MAX_BLOCKS", 1)


def hashed(directory: Path, data: bytes, part_bytes: int = 0) -> tuple[Digests, list[bytes]]:
    (directory / "hashed").write_bytes(data)
    with open(directory / "hashed", "rb") as file:
        return hash_file(file.fileno(), len(data), part_bytes=part_bytes)


def tables(store) -> dict[str, bytes]:
    listed = store.list(PIECE_TABLES, deep=True).objects
    return {each.key: store.read(each.key, 1 << 20)[0] for each in listed}


@pytest.mark.parametrize("seed", range(6))
def test_blocks_pieces_and_parts_are_hashed_in_one_pass(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(checksums, "MIN_BLOCK_BYTES", 64)
    monkeypatch.setattr(checksums, "MAX_BLOCKS", 4)
    for size in (0, 256, 257, 512, *rng.sample(range(5000), 20)):
        data, part_bytes = rng.randbytes(size), rng.choice([48, 64, 192, 1000])

        def of_each(step, data=data):
            return b"".join(digest(data[at : at + step]) for at in range(0, len(data), step))

        digests, parts = hashed(tmp_path, data, part_bytes)
        assert digests == Digests(size, digests.block_bytes, of_each(digests.block_bytes))
        assert len(parts) == -(-size // part_bytes)
        for start, part in zip(itertools.count(0, part_bytes), parts):
            end = min(start + part_bytes, size)
            cuts = itertools.pairwise([start, *range(start // 64 * 64 + 64, end, 64), end])
            assert part == b"".join(digest(data[left:right]) for left, right in cuts)
        assert len(digests.pieces) == table_bytes_for(size)
        assert digests.has_table(digests.pieces) == (size > 256)
        if digests.pieces:
            assert digests.in_pieces(digests.pieces) == Digests(size, 64, of_each(64))
            damaged = bytearray(digests.pieces)
            damaged[rng.randrange(len(damaged))] ^= 1
            assert not digests.has_table(bytes(damaged))


def test_the_index_drops_the_oldest_tables(tmp_path, monkeypatch):
    monkeypatch.setattr(object_table, "PIECE_TABLES_BYTES", 2 * table_bytes_for(len(DATA)))
    index = Index(tmp_path / "index")
    objects = ObjectTable(index)
    files = [Digests(len(DATA), 4 * PIECE, bytes([number]) * 16) for number in range(3)]
    for digests in files:
        objects.set_piece_table(digests, digests.seal(bytes(48)))
    assert [bool(objects.piece_table(digests)) for digests in files] == [False, True, True]
    index.close()


def read_remote_file(tmp_path, table: bytes | None, prepare=lambda node: None):
    """Reads 4 KiB of a file in the store. Returns the lengths of the requests for its contents."""
    node = FetchNode(tmp_path)

    async def main():
        async with node.running():
            ino = await node.remote("f", DATA)
            node.index.db.execute("DELETE FROM piece")
            if table is not None:
                node.store.put(table_key("f"), table, {})
            prepare(node)
            assert await node.read(await node.open(ino), AT, 4096) == DATA[AT : AT + 4096]
            await node.idle()

    try:
        trio.run(main)
    finally:
        node.close()
    return [length for key, _, length in node.store.reads if not key.startswith(PIECE_TABLES)]


def test_a_short_read_fetches_one_piece(tmp_path):
    assert read_remote_file(tmp_path, hashed(tmp_path, DATA)[0].pieces) == [PIECE]


@pytest.mark.parametrize("kind", ["missing", "of other contents", "short", "damaged"])
def test_without_a_good_table_the_whole_block_is_verified(tmp_path, kind):
    good = hashed(tmp_path, DATA)[0].pieces
    table = {
        "missing": None,
        "of other contents": hashed(tmp_path, OTHER)[0].pieces,
        "short": good[:-1],
        "damaged": good[:16] + bytes(16) + good[32:],
    }[kind]
    assert sum(read_remote_file(tmp_path, table)) == len(DATA)


def test_a_damaged_piece_is_never_served(tmp_path):
    def prepare(node):
        def spoil(offset, view):
            if offset == PIECE:
                view[-1] ^= 1

        node.store.spoil = spoil

    with pytest.raises(ExceptionGroup) as raised:
        read_remote_file(tmp_path, hashed(tmp_path, DATA)[0].pieces, prepare)
    (error,) = raised.value.exceptions
    assert isinstance(error, FsError) and error.errno == errno.EIO


def test_a_temporary_failure_does_not_lose_the_table(tmp_path):
    failures = [StoreError("slow down")]

    def fail_once(offset, size):
        if failures:
            raise failures.pop()

    def prepare(node):
        node.store.before = fail_once

    assert read_remote_file(tmp_path, hashed(tmp_path, DATA)[0].pieces, prepare) == [PIECE]


def test_the_table_of_another_copy_is_used(tmp_path):
    def prepare(node):
        (found,) = node.objects.all()
        node.store.put(table_key("link"), hashed(tmp_path, DATA)[0].pieces, {})
        link = found._replace(key="link", etag=node.store.put("link", DATA, {}))
        node.objects.of = lambda ino: [found, link]

    assert read_remote_file(tmp_path, None, prepare) == [PIECE]


def test_tables_follow_their_objects(tmp_path):
    store = OddStore()
    first, second = (hashed(tmp_path, data)[0].pieces for data in (DATA, OTHER))

    async def main():
        node = DurableNode(tmp_path, store)

        async def expect(**wanted):
            await node.drained()
            assert tables(store) == {table_key(key): table for key, table in wanted.items()}

        async with node.running():
            await node.write("a", DATA)
            await expect(a=first)
            node.index.db.execute("DELETE FROM piece")
            await node.rename("a", "b")
            await expect(b=first)
            await node.chmod("b", 0o600)
            await node.link("b", "c")
            await expect(b=first, c=first)
            await node.unlink("c")
            await expect(b=first)
            await node.write("b", OTHER)
            await expect(b=second)
            await node.write("b", b"small")
            await expect()
        node.close()

    run(main)


class StoreWithoutTables(OddStore):
    """Answers each upload of a table with *error*, unless that is None."""

    def __init__(self, error: type[StoreError] | None) -> None:
        super().__init__()
        self.error = error
        self.has_failed = False

    def put(self, key, *arguments, **options):
        if self.error is not None and key.startswith(PIECE_TABLES):
            self.has_failed = True
            raise self.error("no tables")
        return super().put(key, *arguments, **options)


def test_the_next_worker_writes_a_missing_table(tmp_path):
    store = StoreWithoutTables(StoreError)

    async def main():
        node = DurableNode(tmp_path, store)
        async with node.running():
            await node.write("a", DATA)
            while not store.has_failed:  # noqa: ASYNC110
                await trio.sleep(0.01)
        node.close()
        store.error = None
        node = DurableNode(tmp_path, store)
        async with node.running():
            await node.drained()
        assert tables(store) == {table_key("a"): hashed(tmp_path, DATA)[0].pieces}
        node.close()

    run(main)


def test_a_refused_table_does_not_delay_the_upload(tmp_path):
    store = StoreWithoutTables(StoreRefused)

    async def main():
        node = DurableNode(tmp_path, store)
        async with node.running():
            await node.write("a", DATA)
            await node.drained()
        assert store.has_failed and store.head("a").size == len(DATA)
        node.close()

    run(main)
