"""A node that reads files from other nodes, or serves them, without a mount and without etcd.

Run as `python -m tests.support.nodes.reading_node SPEC NAME`, optionally in its own network namespace. It runs the
product's cache, transport and shared reads. The members and the holder come from the file SPEC (`Spec`). It reads
commands from stdin and answers each with a `Result`: "read INO" reads a file from beginning to end, "drop INO" removes
it from the cache, and "stats" does nothing.
"""

import logging
import os
import stat
import sys
import tempfile
import time
from contextlib import nullcontext
from pathlib import Path

import msgspec
import trio
import xxhash

from fs.cache.arena import Arena
from fs.metadata.database import Index
from fs.metadata.object_table import StoredObject
from fs.storage.checksums import Digests
from fs.storage.s3.store import S3Options, S3Store
from fs.types import ROOT_INO, Attr
from mount.node.builder import build_worker
from replicator.cluster.cluster_state import ClusterState, Identity
from replicator.cluster.etcd import Etcd
from replicator.cluster.names.model.records import Found, Record, encode, name_key
from replicator.cluster.schema import NodeRecord
from replicator.cluster.transport import lateness
from tests.support.nodes.durable_node import resources_of
from tests.support.nodes.fetch_node import with_finder
from tests.support.nodes.offline_nodes import access_of

PORT = 7117
FIRST_INO, FILE_VERSION = 100, 1
READ_BYTES = 1 << 20


class Spec(msgspec.Struct, frozen=True):
    """The cluster. *files* files with the contents of *data* are on *holder*, or objects of *bucket* under their inode
    numbers.

    *shares*: whether nodes read from each other.
    """

    addresses: dict[str, str]
    data: str
    digests: Digests
    files: int
    holder: str | None = None
    shares: bool = True
    endpoint: str = ""
    bucket: str = ""
    etag: str = ""
    late_s: float = lateness.LATE_S


class Result(msgspec.Struct, frozen=True):
    """The result of a command. *sent_bytes*: file contents that this node has sent to others since it started."""

    sent_bytes: int
    seconds: float = 0.0
    checksum: str = ""


class ReadingNode:
    """A node of which only the fetcher and the peer server run."""

    def __init__(self, directory: Path, spec: Spec, name: str) -> None:
        for part in ("arena", "index"):
            (directory / part).mkdir()
        self.spec = spec
        self.arena = Arena(directory / "arena", size_bytes=4 << 30)
        index = self.index = Index(directory / "index" / "index.sqlite")
        numbers = {node: number for number, node in enumerate(spec.addresses, 1)}
        members = {
            node: NodeRecord(f"{host}:{PORT}", "1", arena=numbers[node])
            for node, host in spec.addresses.items()
        }
        with index.transaction():
            ClusterState(index).set_members(members)
        store = None
        if spec.endpoint:
            store = S3Store(spec.bucket, "", S3Options(endpoint_url=spec.endpoint))
        etcd = Etcd([("127.0.0.1", 1)])  # never asked
        access = access_of(index, Identity("c", "c", name, "1", numbers[name]), etcd)
        with nullcontext() if spec.shares else with_finder(None):
            parts = build_worker(resources_of(index, self.arena, store), access)
        metadata, objects = parts.cluster.names.metadata, parts.core.objects
        self.server = parts.cluster.replicas.peer_server
        self.fetcher = parts.cache.manager.fetcher
        has_contents = name == spec.holder
        holder = numbers[spec.holder] if spec.holder else 0
        with index.transaction():
            for ino in range(FIRST_INO, FIRST_INO + spec.files):
                mode = stat.S_IFREG | 0o600
                attr = Attr(
                    ino, mode, 1, 0, 0, 0, spec.digests.size, 0, 0, 0, 0, FILE_VERSION, has_contents
                )
                index.insert_inode(attr, ROOT_INO, None)
                record = Record(
                    ino,
                    mode,
                    version=FILE_VERSION,
                    size=spec.digests.size,
                    writer=holder,
                    holders=(holder,),
                )
                place = ROOT_INO, str(ino).encode()
                metadata.cache.learn([Found(name_key(place), encode(record), 1, 1)])
                objects.set_digests(ino, FILE_VERSION, spec.digests)
                if spec.endpoint:
                    size = spec.digests.size
                    objects.put(StoredObject(str(ino), ino, FILE_VERSION, size, spec.etag, 0))
                if has_contents:
                    os.link(spec.data, directory / "arena" / "data" / str(ino))

    def drop(self, ino: int) -> None:
        """Removes a file from the cache."""
        self.fetcher.drop(ino)
        with self.index.transaction():
            self.index.set_cached(ino, 0, 0)
        self.arena.remove(ino)

    async def read(self, ino: int) -> Result:
        """Reads a file like a program that calls read(2) until its end."""
        began_s = time.monotonic()
        hashed = xxhash.xxh3_128()
        for offset in range(0, self.spec.digests.size, READ_BYTES):
            found = self.fetcher.cached_range(ino, offset, READ_BYTES)
            if found is None:
                found = await self.fetcher.fetch_range(ino, offset, READ_BYTES)
            fd = self.arena.open(ino, os.O_RDONLY) if found is None else os.dup(found.fd)
            hashed.update(os.pread(fd, READ_BYTES, offset))
            os.close(fd)
        return Result(self.server.sent_bytes, time.monotonic() - began_s, hashed.hexdigest())


async def _serve(node: ReadingNode) -> None:
    (listener,) = await trio.open_tcp_listeners(PORT, host="0.0.0.0")
    async with trio.open_nursery() as nursery:
        await nursery.start(node.server.run, listener)
        await nursery.start(node.fetcher.run)
        print("ready", flush=True)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            command, _, ino = line.partition(" ")
            result = Result(node.server.sent_bytes)
            if command == "read":
                result = await node.read(int(ino))
            elif command == "drop":
                node.drop(int(ino))
            print(msgspec.json.encode(result).decode(), flush=True)
        nursery.cancel_scope.cancel()


def main() -> None:
    """Serves until stdin ends."""
    logging.basicConfig(format=f"%(relativeCreated)d {sys.argv[2]}: %(message)s")
    logging.getLogger("ckptfs").setLevel(logging.DEBUG)
    spec = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Spec)
    lateness.LATE_S = spec.late_s
    with tempfile.TemporaryDirectory(dir=Path(sys.argv[1]).parent) as directory:
        node = ReadingNode(Path(directory), spec, sys.argv[2])
        trio.run(_serve, node)


if __name__ == "__main__":
    main()
