"""Turns one node's copy of the database into the etcd of the next generation.

Invariants:
- The new etcd records where it forks from the old history before any worker can reach it. So each worker notices the
  change, and adds what the copy lacks (replicator.cluster.names.restoring).
- No node is elected, and no other agent uses it, before `open_gate`.
- A copy that does not know the newest files in the store is not used: its keeper would undo a safe checkpoint.
- Each function can be repeated after an interruption.
"""

import stat
import uuid
from collections.abc import Iterator, Mapping
from functools import partial
from typing import NamedTuple

import msgspec

from fs.metadata.object_table import StoredObject
from fs.storage.base import HIDDEN, ListedObject, ObjectInfo, ObjectStore
from fs.storage.object_metadata import MAX_VERSION, parse_metadata
from fs.storage.owner import Generation
from fs.threads import for_each, run_in_thread
from mount.forming.etcd import sole_member
from mount.forming.etcd.etcd_process import EtcdProcess
from mount.forming.etcd.roster import GENERATION, PREFIX, put_generation, remember_members
from mount.forming.state.state_dir import StateDir
from replicator.cluster import schema
from replicator.cluster.etcd import Endpoint, Etcd, Txn
from replicator.cluster.names.model.records import Record
from replicator.writeback.cluster.etcd_tree import EtcdTree, read_unsure
from replicator.writeback.cluster.store_records import encode_object
from replicator.writeback.transfer.proof import head_or_none

KEYS_AT_ONCE, BYTES_AT_ONCE = 120, 1 << 19  # etcd accepts 128 operations, and 1.5 MiB
HEADS_AT_ONCE = 16
PATIENCE_S = 30.0
_WRITER, _ERA = PREFIX + schema.WRITER_KEY, PREFIX + schema.HISTORY_KEY


class Knowledge(NamedTuple):
    """The names and objects in a copy, before any worker has added to it. *unsure*: keys that were about to change."""

    tree: EtcdTree
    unsure: set[str]


async def become_member(
    state: StateDir, etcd: EtcdProcess, keys: Mapping[bytes, bytes], revision: int
) -> None:
    """Creates a database from the copy of a spare, which is that of *revision*. Raises CkptfsError, OSError."""
    await etcd.stop(0)
    state.erase_etcd_data()
    try:
        client = await sole_member.start_privately(state, etcd, is_new=True)
        for txn in _in_transactions(keys):
            await client.txn(txn)
        await _fork(client, revision)
        member_id = int((await client.manage("/maintenance/status", {}))["header"]["member_id"])
        client.disconnect()
    finally:
        await etcd.stop()
    remember_members(state.tls, [state.config().address])
    state.update(member_id=member_id)


def _in_transactions(keys: Mapping[bytes, bytes]) -> Iterator[Txn]:
    """Yields the transactions that write *keys*.

    The slots of nodes get their own, because a node regards each key with the revision of its slot as its own change.
    """
    for is_slot in (False, True):
        txn, count, size_bytes = Txn(), 0, 0
        for key, value in keys.items():
            if key.startswith(PREFIX + schema.OPS) != is_slot:
                continue
            if count == KEYS_AT_ONCE or (count and size_bytes + len(value) > BYTES_AT_ONCE):
                yield txn
                txn, count, size_bytes = Txn(), 0, 0
            txn.put(key, value)
            count, size_bytes = count + 1, size_bytes + len(key) + len(value)
        yield txn


async def begin(state: StateDir, etcd: EtcdProcess, generation: Generation) -> Knowledge:
    """Restarts this node's member as the only one of *generation*. Raises CkptfsError, OSError."""
    found: list[Knowledge] = []

    async def prepare(client: Etcd) -> None:
        await _fork(client, (await client.get(_ERA))[1])
        txn = put_generation(Txn(), generation)
        await client.txn(txn if generation.is_ready else txn.put(_WRITER, schema.GATE))
        cluster = _client(state, state.config().address.peer_endpoint, PREFIX)
        found.append(Knowledge(await EtcdTree.read(cluster), await read_unsure(cluster)))
        cluster.disconnect()

    await sole_member.recover(state, etcd, prepare)
    return found[0]


async def recover_on_request(state: StateDir, etcd: EtcdProcess) -> None:
    """Does the work of `ckptfs recover-quorum`, which does not ask the store. The agent tells it afterwards."""
    if not (config := state.config()).cluster_id:
        await sole_member.recover(state, etcd)
        return
    generation = Generation(config.generation.number + 1, state.node_id())
    await begin(state, etcd, generation)
    state.update(generation=generation)


async def _fork(client: Etcd, revision: int) -> None:
    """Gives etcd's history a new name, and records that it has the old one up to *revision*."""
    kv, _ = await client.get(_ERA)
    if kv.value is None:
        return  # no worker has used it
    old = schema.decode(schema.HistoryRecord, kv.key, kv.value)
    new = schema.HistoryRecord(uuid.uuid4().hex[:12], old.name, revision, old.done)
    txn = Txn().require_revision(_ERA, kv.revision).put(_ERA, schema.encode(new))
    await client.txn(txn.put(PREFIX + schema.FORKS + old.name.encode(), b"%d" % revision))


async def open_gate(state: StateDir, generation: Generation) -> None:
    """Lets nodes use a generation that the store has recorded as ready. Raises EtcdError."""
    unready = schema.encode(msgspec.structs.replace(generation, is_ready=False))
    # As after the death of an elected node, its successor first lets its requests end.
    txn = Txn().require_value(GENERATION, unready).delete(_WRITER)
    await _client(state, state.config().address.endpoint).txn(put_generation(txn, generation))


def _client(state: StateDir, endpoint: Endpoint, prefix: bytes = b"") -> Etcd:
    return Etcd([endpoint], prefix, certificates=state.tls, is_pinned=True, give_up_s=PATIENCE_S)


async def compare_with_store(state: StateDir, store: ObjectStore, knowledge: Knowledge) -> str:
    """Records the uploads that this node's etcd has missed. Returns an object whose file it has never seen, or "".

    Raises EtcdError, StoreError.
    """
    etcd, (tree, unsure) = _client(state, state.config().address.endpoint, PREFIX), knowledge
    versions = [file.version for file in tree.files.values()]
    newest = max([0, *versions, *(stored.version for stored in tree.objects.values())])
    unseen: list[str] = []

    async def examine(listed: ListedObject) -> None:
        key, file, old = listed.key, tree.files.get(listed.key), tree.objects.get(listed.key)
        if key in unsure or key.endswith("/") or (old is not None and old.etag == listed.etag):
            return  # the elected node asks the store for the result of a recorded intent
        if (info := await run_in_thread(head_or_none, store, key, abandon_on_cancel=True)) is None:
            return
        version = parse_metadata(info.meta, info.size).version or 0
        if version < MAX_VERSION:
            return  # of another program; the watch of the store follows it
        if file is not None and file.is_file and (file.version, file.size) == (version, info.size):
            await etcd.txn(_adoption(file, info, tree.record_keys.get(key, [])))
        elif version > (newest if file is None else file.version):
            unseen.append(key)

    token: str | None = ""
    while token is not None and not unseen:
        listing = partial(store.list, "", deep=True, token=token or None)
        page = await run_in_thread(listing, abandon_on_cancel=True)
        files = [one for one in page.objects if HIDDEN not in one.key.split("/")]
        await for_each(files, examine, HEADS_AT_ONCE)
        token = page.next_token
    return min(unseen, default="")


def _adoption(file: Record, info: ObjectInfo, old_records: list[bytes]) -> Txn:
    """Returns the transaction which records that an object has the current version of its file."""
    meta = parse_metadata(info.meta, info.size)
    stored = StoredObject(
        info.key, 0, file.version, info.size, info.etag, info.modified_ns,
        file.mode if meta.mode is None else stat.S_IFREG | meta.mode,
        file.uid if meta.uid is None else meta.uid,
        file.gid if meta.gid is None else meta.gid,
        meta.mtime_ns or file.mtime_ns,
    )  # fmt: skip
    key, value = encode_object(stored, file.ino, meta.digests)
    txn = Txn().put(key, value)
    for old in old_records:
        if old != key:
            txn.delete(old)
    return txn
