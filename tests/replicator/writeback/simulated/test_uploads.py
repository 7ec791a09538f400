"""The nodes that have large files upload them on the elected node's orders, also through failures."""

import collections
import itertools
import os
import random

import pytest
import trio

from fs.storage.base import StoreError, StoreRefused
from fs.storage.object_metadata import parse_metadata
from fs.storage.piece_tables import read_table, table_key
from fs.storage.s3.error_codes import S3Error, explain
from mount.node.reports.status import upload_status
from replicator.cluster.schema import UPLOADS
from replicator.writeback.cluster.begun_uploads import UNUSED_S, BegunUploads
from replicator.writeback.context import TransferSizes
from replicator.writeback.transfer.proof import head_or_none
from tests.support.nodes.durable_node import contents
from tests.support.nodes.store_faults import FaultPlan
from tests.support.virtual import processes
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD, PEERS, STORE
from tests.support.virtual.writer import Process

PART_BYTES, PARTS, PART_S, TRANSFERS = 8 << 10, 30, 1.0, 2
IN_FLIGHT = TRANSFERS + 1
FILE_S = PARTS * PART_S / TRANSFERS
DATA = random.Random(0).randbytes(PARTS * PART_BYTES - 5)


class Site:
    """A cluster in which each node's link needs FILE_S for a file. *done*: the store's requests by kind and node."""

    def __init__(self, cluster):
        self.cluster, self.store = cluster, cluster.store
        self.done = collections.defaultdict(collections.Counter)
        self.asked = collections.defaultdict(set)  # the same, also without success
        self.requests = collections.defaultdict(list)  # by node and key
        self.errors = {}  # by node: the answer to its parts
        self.store.plan = FaultPlan(self._on_request)
        self.store.limits = self.store.limits._replace(min_part_bytes=1)

    def _on_request(self, call, when):
        node = processes.current.get(None) and processes.current.get().host.name
        self.asked[call.operation].add(node)
        if when == "after":
            self.done[call.operation][node] += 1
            self.requests[node, call.key].append(call.operation)
        elif call.operation == "put_part" and node in self.errors:
            raise self.errors[node]
        elif call.operation == "put_part":
            processes.block_on(self.cluster.sleep, PART_S)

    async def add(self, names):
        """Mounts nodes; the first one is elected."""
        for name in names:
            self.use_small_parts(await self.cluster.add(name))
            await self.cluster.elected()
        await self.cluster.sleep(1)
        return self.cluster.nodes

    def use_small_parts(self, node):
        node.parts.uploads.transfer.sizes = TransferSizes(PART_BYTES, PART_BYTES)

    @property
    def parts(self):
        return self.done["put_part"]

    async def until_parts(self, count):
        await self.cluster.until(lambda: self.parts.total() >= count)

    async def until_stored(self, *keys):
        await self.cluster.until(lambda: contents(self.store).keys() >= set(keys))
        assert all(contents(self.store)[key] == DATA for key in keys)

    async def until_tidy(self):
        """Waits until neither the store nor etcd has an unfinished upload."""
        await self.cluster.until(lambda: not self.store.uploads())
        keys = self.cluster.etcd.model.keys
        await self.cluster.until(lambda: not any(key.startswith(UPLOADS) for key in keys))


def play(story, **settings):
    run(lambda cluster: story(Site(cluster)), has_store=True, transfers=TRANSFERS, **settings)


def test_writers_upload_side_by_side_also_if_they_end_late():
    async def story(site):
        nodes, began_s, keys = await site.add("abc"), trio.current_time(), []
        for node in reversed(nodes):
            keys.append(f"run/step_1/{node.name}.dat")
            await node.write(keys[-1], DATA)
            await site.cluster.sleep(1)
        await site.until_parts(2 * PARTS)
        assert PARTS * PART_BYTES < upload_status(nodes[0].parts)["sent_bytes"] < 3 * len(DATA)
        await nodes[1].chmod(keys[1], 0o600)
        await site.until_stored(*keys)
        assert trio.current_time() - began_s < 1.6 * FILE_S
        assert site.parts == dict.fromkeys("abc", PARTS) and site.done["complete"] == {"a": 3}
        await site.until_tidy()
        assert "0600" in site.store.head(keys[1]).meta.values()

    play(story)


def test_a_late_file_that_a_rule_excludes_is_not_sent():
    async def story(site):
        _, b, c = await site.add("abc")
        await b.write("run/model", DATA)
        await site.until_parts(1)
        await c.write("run/scratch", DATA)
        await site.until_stored("run/model")
        assert site.parts == {"b": PARTS}

    play(story, rules=[{"path": "run/scratch", "persist": "never"}])


def test_a_rename_sends_no_part_twice():
    async def story(site):
        _, b, c = await site.add("abc")
        await b.write("run/tmp/first", DATA)
        await site.until_parts(1)
        await c.write("run/tmp/late", DATA)
        await site.cluster.sleep(4)
        await c.rename("run/tmp", "run/final")
        await site.until_stored("run/final/first", "run/final/late")
        assert site.parts == {"b": PARTS, "c": PARTS}

    play(story, replicas=0)


def test_wait_shows_the_progress_of_its_path(monkeypatch):
    monkeypatch.setattr("mount.node.reports.unsaved.EXAMINED_CHANGES", 1)

    async def story(site):
        _, b = await site.add("ab")
        keys = ["run/x", "run/xy", "runs/x"]
        for key in keys:
            await b.write(key, DATA)
        await site.until_parts(PARTS // 2)
        for path, count in ("run/x", 1), ("run", 2), ("", 3):
            answer = await b.ask("wait", path, timeout_s=0.1)
            uploading, progress = answer.progress.uploading, answer.progress
            assert sorted(upload.key for upload in uploading) == keys[:count]
            assert 0 < progress.sent_bytes == sum(upload.sent_bytes for upload in uploading)
            assert progress.pending_bytes == count * len(DATA)
            assert progress.pending_objects == answer.unsaved_count >= count  # with directories

    play(story, replicas=0)


def test_short_files_do_not_wait_for_rare_polls(monkeypatch):
    monkeypatch.setattr("replicator.writeback.cluster.file_orders.POLLS_PER_S", 0.01)

    async def story(site):
        _, b = await site.add("ab")
        await b.write("model", DATA[: 2 * PART_BYTES])
        assert not (await b.ask("wait", timeout_s=5 * PART_S)).timed_out

    play(story, replicas=0)


def test_silent_nodes_do_not_delay_the_polls_of_others(monkeypatch):
    monkeypatch.setattr("replicator.writeback.cluster.file_orders.POLLS_AT_ONCE", 1)

    async def story(site):
        _, b, c = await site.add("abc")
        await b.write("one/model", DATA)
        await site.until_parts(1)
        b.cut(PEERS)
        await site.cluster.sleep(1)
        await c.write("two/model", DATA[: 2 * PART_BYTES])
        assert not (await c.ask("wait", "two", timeout_s=5 * PART_S)).timed_out

    play(story, replicas=0)


def test_a_file_above_a_mebibyte_does_not_pass_the_elected_node():
    async def story(site):
        a, b = await site.add("ab")
        a.parts.uploads.transfer.sizes = TransferSizes()
        await b.write("file", DATA * 5)
        assert not (await b.ask("wait", timeout_s=600.0)).timed_out
        assert contents(site.store)["file"] == DATA * 5
        assert site.parts == {"b": 1} and not a.parts.cluster.names.peers.received_bytes

    play(story, replicas=0)


def test_a_replica_on_the_elected_node_sends_no_file_again():
    async def story(site):
        a, b = await site.add("ab")
        a.parts.uploads.transfer.sizes = TransferSizes(128 << 10, 2 << 20)
        await b.write("run/first", DATA * 10)
        await site.until_parts(1)
        await b.write("run/late", DATA * 5)
        assert not (await b.ask("wait", timeout_s=600.0)).timed_out
        await site.until_tidy()
        assert site.done["start"].total() == site.done["complete"].total() == 2

    play(story)


@pytest.mark.parametrize(
    ("writer", "victim", "fault"),
    [
        ("b", "b", "power_off"),
        ("b", "a", "freeze"),
        ("a", "a", "kill"),
        *(
            pytest.param(*case, marks=pytest.mark.long)
            for case in [
                ("b", "b", "freeze"),
                ("c", "c", "kill"),
                ("c", "c", "cut"),
                ("b", "a", "power_off"),
                ("a", "a", "freeze"),
                ("a", "a", "cut"),
            ]
        ),
    ],
)
def test_no_failure_loses_a_finished_part(writer, victim, fault):
    async def story(site):
        nodes = {node.name: node for node in await site.add("abc")}
        await nodes[writer].write("run/model", DATA)
        await site.until_parts(PARTS // 2)
        getattr(nodes[victim], fault)()
        await site.until_stored("run/model")
        if nodes[victim].is_alive:
            nodes[victim].heal()
        await site.cluster.sleep(LEASE_S)
        await site.until_tidy()
        assert site.parts.total() <= PARTS + IN_FLIGHT and site.done["start"].total() == 1
        assert victim not in site.done["complete"]
        assert [each.operation for each in site.store.history if each.key == "run/model"] == [
            "complete"
        ]

    play(story)


def test_a_node_deposed_before_the_completion_does_not_try_it():
    async def story(site):
        a, b = await site.add("ab")
        writer = a.parts.uploads.durability.publisher.writer
        complete = writer.complete

        async def complete_when_deposed(*arguments):
            a.cut(ETCD)
            with trio.CancelScope(shield=True):  # as if it had not noticed the end of its term
                await site.cluster.until(lambda: b.is_elected)
                with trio.move_on_after(LEASE_S):
                    await complete(*arguments)

        writer.complete = complete_when_deposed
        await b.write("model", DATA)
        await site.until_stored("model")
        assert site.asked["complete"] == {"b"} and site.parts.total() == PARTS

    play(story)


def test_an_uploader_continues_after_its_restart():
    async def story(site):
        _, b = await site.add("ab")
        await b.write("model", DATA)
        await site.until_parts(PARTS // 2)
        b.kill()
        await b.worker.ended.wait()
        await b.mount()
        await site.until_stored("model")
        assert site.parts.total() <= PARTS + IN_FLIGHT

    play(story, replicas=0)


def test_the_next_elected_node_aborts_an_unwanted_upload():
    async def story(site):
        a, b = await site.add("ab")
        await b.write("model", DATA)
        await site.until_parts(1)
        a.power_off()
        await b.remove("model")
        await site.until_tidy()
        assert not contents(site.store)

    play(story)


@pytest.mark.parametrize("writer", ["b", pytest.param("c", marks=pytest.mark.long)])
def test_a_replica_is_uploaded_if_the_writer_misses_the_store(writer):
    async def story(site):
        node = (await site.add("abc"))["abc".index(writer)]
        node.cut(STORE)
        await node.write("model", DATA)
        await site.until_stored("model")

    play(story)


def test_a_replica_is_uploaded_if_the_store_refuses_the_writer():
    async def story(site):
        _, b, _ = await site.add("abc")
        site.errors["b"] = StoreRefused("InvalidAccessKeyId")
        await b.write("model", DATA)
        await site.until_stored("model")
        assert site.parts == {"c": PARTS}

    play(story)


def test_a_damaged_part_never_reaches_the_store():
    async def story(site):
        _, b, _ = await site.add("abc")
        await b.write("model", DATA)
        await site.until_parts(2)
        with b.parts.vfs.arena.opened((await b.stat("model")).ino, os.O_WRONLY) as fd:
            os.pwrite(fd, b"damage", 20 * PART_BYTES)
        await site.until_stored("model")
        assert len(site.parts) == 2 and site.done["start"].total() == 1

    play(story)


@pytest.mark.parametrize(("code", "is_slowed"), [("SlowDown", True), ("InternalError", False)])
def test_slow_down_for_one_node_slows_the_others(code, is_slowed):
    async def story(site):
        a, b, c = await site.add("abc")
        site.errors["b"] = StoreError(explain("UploadPart", S3Error(503, code, "")))
        await b.write("one/model", DATA)
        await site.cluster.sleep(3)
        await c.write("two/model", DATA)
        await site.cluster.sleep(FILE_S)
        assert (site.parts["c"] < PARTS / 2) == is_slowed
        (trouble,) = upload_status(a.parts)["troubles"]
        assert trouble["key"] == "one/model" and f"node b: UploadPart: {code}" in trouble["reason"]
        site.errors.clear()
        await site.until_stored("one/model", "two/model")
        assert not upload_status(a.parts)["troubles"]

    play(story, replicas=0)


def test_a_refused_part_holds_back_its_pointer_until_it_passes():
    async def story(site):
        a, b = await site.add("ab")
        site.errors["b"] = StoreRefused("AccessDenied")
        await b.write("step_1.dat", DATA)
        await b.write("latest", b"step_1")
        await site.cluster.sleep(5)
        assert [each["permanent"] for each in upload_status(a.parts)["troubles"]] == [True]
        assert not contents(site.store)
        site.errors.clear()
        await site.until_stored("step_1.dat")

    play(story, replicas=0)


@pytest.fixture
def with_tables(monkeypatch):
    """Lets DATA have two pieces, and a table of them."""
    monkeypatch.setattr("fs.storage.checksums.MAX_BLOCKS", 1)
    monkeypatch.setitem(globals(), "DATA", DATA * 35)
    monkeypatch.setitem(globals(), "PART_BYTES", PART_BYTES * 35)


def has_table(site, key):
    info = site.store.head(key)
    digests = parse_metadata(info.meta, info.size).digests
    return bool(read_table(site.store, key, digests))


def test_the_elected_node_only_completes_a_new_file(with_tables):
    async def story(site):
        _, b = await site.add("ab")
        await b.write("model", DATA)
        await site.until_stored("model")
        await site.until_tidy()
        assert site.requests["a", "model"] == ["complete", "head"]
        assert not site.requests["a", table_key("model")] and has_table(site, "model")
        assert not b.parts.uploads.transfer.multipart_table.count()

        await b.write("model", DATA[::-1])
        await site.until_parts(PARTS + 2)
        assert has_table(site, "model")  # of the object that is still there
        assert not (await b.ask("wait", timeout_s=600.0)).timed_out
        assert has_table(site, "model")

    play(story, replicas=0)


def test_an_aborted_upload_leaves_no_piece_table(with_tables):
    async def story(site):
        a, b = await site.add("ab")
        await b.write("model", DATA)
        await site.until_parts(1)
        assert head_or_none(site.store, table_key("model"))
        a.power_off()
        await b.remove("model")
        await site.until_tidy()
        assert not head_or_none(site.store, table_key("model"))

    play(story, replicas=0)


@pytest.mark.parametrize("fault", ["lost answer", "elected node dies", "sender restarts"])
def test_an_upload_that_is_never_recorded_is_aborted(fault):
    async def story(site):
        a, b = await site.add("ab")
        foreign = site.store.start("model", {}, PART_BYTES)
        start, begun = site.store.start, []

        def start_with_fault(*arguments):
            begun.append(start(*arguments))
            if len(begun) == 1:
                processes.block_on(site.cluster.sleep, 2)
                if fault == "lost answer":
                    raise StoreError("connection reset")
            return begun[-1]

        site.store.start = start_with_fault
        await b.write("model", DATA)
        await site.cluster.until(lambda: begun)
        if fault == "elected node dies":
            a.power_off()
        elif fault == "sender restarts":
            b.kill()
            await b.worker.ended.wait()
            await b.mount()
        await site.until_stored("model")
        await site.cluster.sleep(2 * UNUSED_S)
        assert [upload.upload_id for upload in site.store.uploads()] == [foreign]
        assert site.parts.total() == PARTS

    play(story, replicas=0)


@pytest.mark.parametrize("end", ["restart", "leave"])
def test_a_sender_aborts_its_unused_upload_without_a_poll(end):
    async def story(site):
        _, b = await site.add("ab")
        transfer = b.parts.uploads.transfer
        begun = BegunUploads(site.store, transfer.caller, transfer.multipart_table, None)
        await b._call(lambda: begun.begin("model", {}, PART_BYTES))
        assert site.store.uploads()
        if end == "leave":
            await b._call(b.parts.leave)
        b.kill()
        if end == "restart":
            await b.worker.ended.wait()
            await b.mount()
        await site.until_tidy()

    play(story)


def test_a_node_keeps_the_upload_that_another_one_continues():
    async def story(site):
        a, b, _ = await site.add("abc")
        records = a.parts.cluster.names.leader.uploads
        record = records.record

        async def record_and_cut(*arguments):
            await site.cluster.sleep(2)  # c gets its replica
            b.cut(PEERS)
            await record(*arguments)

        records.record = record_and_cut
        await b.write("model", DATA * 4)
        await site.cluster.until(lambda: "model" in contents(site.store))
        assert site.done["start"] == {"b": 1} and site.parts == {"c": 4 * PARTS}

    play(story)


def test_the_elected_node_uploads_if_all_other_holders_miss_the_store():
    async def story(site):
        _, b, c = await site.add("abc")
        b.cut(STORE)
        c.cut(STORE)
        await b.write("run/model", DATA)
        await site.until_stored("run/model")

    play(story, replicas=2, bytes_per_s=100_000)


@pytest.mark.parametrize("end", ["kill", "leave"])
def test_a_writer_that_is_elected_sends_no_part_twice_to_a_bucket_with_kms(end):
    async def story(site):
        numbers, put = itertools.count(), site.store.put_part

        def put_with_new_etag(key, upload_id, number, body):
            put(key, upload_id, number, body)
            parts, etag = site.store._upload(key, upload_id).parts, f"kms{next(numbers)}"
            parts[number] = type(parts[number])(parts[number].data, {}, etag, 0)
            return etag

        site.store.put_part = put_with_new_etag
        a, b = await site.add("ab")
        await b.write("run/model", DATA * 4)
        await site.until_parts(PARTS)
        if end == "leave":
            await a._call(a.parts.leave)
        a.kill()
        await site.cluster.until(lambda: contents(site.store).get("run/model") == DATA * 4)
        assert site.done["start"].total() == 1 and site.parts.total() <= 4 * PARTS + IN_FLIGHT

    play(story)


def test_a_damaged_replica_is_not_uploaded_after_the_version_before():
    async def story(site):
        a, b = await site.add("ab")
        await (job := Process(b)).write("run/last.ckpt", DATA[::-1])
        await site.until_parts(PARTS // 2)
        await job.write("run/last.ckpt", DATA)
        await site.cluster.sleep(3)
        with a.parts.vfs.arena.opened((await a.stat("run/last.ckpt")).ino, os.O_WRONLY) as fd:
            os.pwrite(fd, b"damage", 20 * PART_BYTES)
        assert not (await b.ask("wait", timeout_s=400.0)).timed_out
        await site.until_stored("run/last.ckpt")
        assert not site.parts["a"]

    play(story, bytes_per_s=1_000_000)  # the first upload begins before its replica has arrived
