"""Large files in a bucket: the size of their parts, late parts, and copies beside the upload."""

import pytest

from fs.storage.base import SPARE, StoreError, StoreRefused
from fs.storage.repeats import MIN_LATE_S
from mount.node.uploads import transfer_sizes
from replicator.writeback.cluster.file_uploader import FileUploader
from replicator.writeback.context import TransferSizes
from replicator.writeback.transfer.multipart import ENOUGH_PARTS
from tests.cluster.simulation.large_saves import save, shard, until_stored
from tests.replicator.writeback.simulated.test_uploads import (
    DATA,
    PART_BYTES,
    PARTS,
    TRANSFERS,
    Site,
    play,
)
from tests.support.nodes.store_faults import FaultPlan
from tests.support.virtual import processes
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

SHARD_BYTES, COPY_BYTES, COPY_S = 140_000, 2048, 0.5


def keys_below(store, prefix):
    return [key for key in store._objects if key.startswith(prefix)]


# parts


@pytest.mark.parametrize("writer", [0, 1], ids=["elected", "other"])
@pytest.mark.parametrize("is_stored_late", [False, True], ids=["by start", "by end"])
def test_a_late_part_is_sent_again(writer, is_stored_late):
    """The store gives each write another ETag, and keeps the one that began last, or that ended last."""

    async def story(site):
        nodes, put_part, late = await site.add("ab"), site.store.put_part, []

        def put_late(key, upload_id, number, body):
            if number != PARTS // 2 or late:
                return put_part(key, upload_id, number, body)
            late.append(b"".join(map(bytes, iter(body.read, b""))))
            etag = "" if is_stored_late else put_part(key, upload_id, number, late[0])
            processes.block_on(site.cluster.sleep, 3 * MIN_LATE_S if is_stored_late else 3000)
            return etag or put_part(key, upload_id, number, late[0])

        site.store.put_part = put_late
        began_s = site.cluster.clock.current_time()
        await nodes[writer].write("model", DATA)
        await site.until_stored("model")
        assert site.cluster.clock.current_time() < began_s + 60
        assert (site.parts.total(), site.done["start"].total()) == (PARTS + 1, 1)
        assert site.done["parts"].total() == is_stored_late

    play(story, replicas=0)


def use_sizes(nodes, grown_bytes):
    for node in nodes:
        node.parts.uploads.transfer.sizes = TransferSizes(1024, 1024, grown_part_bytes=grown_bytes)


@pytest.mark.parametrize(
    ("kib", "grown_bytes", "parts"),
    [(ENOUGH_PARTS, PART_BYTES, ENOUGH_PARTS), (200, PART_BYTES, 50), (200, 2048, 100)],
)
def test_a_large_file_gets_larger_parts(kib, grown_bytes, parts):
    async def story(site):
        _, b = nodes = await site.add("ab")
        use_sizes(nodes, grown_bytes)
        await b.write("model", DATA[: kib << 10])
        await until_stored(site.cluster, {"model": DATA[: kib << 10]})
        assert site.parts == {"b": parts}

    play(story, replicas=0)


@pytest.mark.parametrize("writer", [0, 1], ids=["elected", "other"])
def test_parts_shrink_again_if_the_store_refuses_large_ones(writer):
    async def story(site):
        nodes, put_part = await site.add("ab"), site.store.put_part

        def put_small(key, upload_id, number, body):
            if len(body) > 1024:
                raise StoreRefused("EntityTooLarge")
            return put_part(key, upload_id, number, body)

        site.store.put_part = put_small
        use_sizes(nodes, PART_BYTES)
        await nodes[writer].write("model", DATA[: 200 << 10])
        await until_stored(site.cluster, {"model": DATA[: 200 << 10]})
        await site.until_tidy()

    play(story, replicas=0)


def test_only_the_default_size_grows():
    assert transfer_sizes(16 << 20, is_directory=False).grown_part_bytes > 16 << 20
    assert not transfer_sizes(8 << 20, is_directory=False).grown_part_bytes


def test_an_upload_of_an_earlier_release_keeps_its_parts():
    async def story(site):
        a, b, _ = nodes = await site.add("abc")
        use_sizes([a], 0)
        use_sizes(nodes[1:], PART_BYTES)
        await b.write("model", DATA[: 100 << 10])
        await site.until_parts(50)
        a.power_off()
        await until_stored(site.cluster, {"model": DATA[: 100 << 10]})
        assert site.done["start"].total() == 1
        assert site.parts.total() <= 100 + 2 * TRANSFERS

    play(story)


# copies


class CopyingSite(Site):
    """Each node has one rank. *order*: the store's successful requests."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.order, self.copy_errors, self.hanging = [], {}, set()
        self.store.limits = self.store.limits._replace(max_copy_bytes=COPY_BYTES)
        self.store.plan = FaultPlan(self._on_request)

    def _on_request(self, call, when):
        super()._on_request(call, when)
        if when == "after":
            self.order.append(call)
        elif call.operation == "copy_part":
            if error := self.copy_errors.get(processes.current.get().host.name):
                raise error
            is_hanging = processes.current.get().host.name in self.hanging
            processes.block_on(self.cluster.sleep, 600 if is_hanging else COPY_S)

    async def begin(self, names, layout, steps=2):
        """Stores the first saves of a job, and forgets their requests."""
        self.ranks = [Process(node) for node in await self.add(names) for _ in range(2)]
        for step in range(1, steps + 1):
            await self.finish(await save(self.ranks, layout, step, SHARD_BYTES))
        self.order.clear()
        self.done.clear()

    async def finish(self, files):
        await until_stored(self.cluster, files)
        await self.cluster.sleep(30)
        await self.until_tidy()
        await self.cluster.until(lambda: not keys_below(self.store, SPARE))

    def positions(self, operation, prefix=""):
        calls = enumerate(self.order)
        return [
            at for at, one in calls if one.operation == operation and one.key.startswith(prefix)
        ]

    def whole_copies(self):
        copies = (one.key for one in self.order if one.operation == "copy")
        return [key for key in copies if ".pt" in key or (key.startswith(SPARE) and "-140" in key)]


def play_copies(story, **settings):
    settings = {"transfers": 64, "replicas": 0} | settings
    run(lambda cluster: story(CopyingSite(cluster)), has_store=True, **settings)


@pytest.mark.parametrize("names", ["a", "abc"])
def test_all_nodes_copy_spares_beside_the_upload(names):
    async def story(site):
        await site.begin(names, "fixed", steps=1)
        old, spares = (
            {one.data for one in site.store._objects.values() if len(one.data) > 99999},
            set(),
        )

        def note_spares():
            spares.update(site.store._objects[key].data for key in keys_below(site.store, SPARE))

        site.cluster.on_store_request = note_spares
        await site.finish(await save(site.ranks, "fixed", 2, SHARD_BYTES))
        assert len(old) == len(site.ranks) and old <= spares
        assert set(site.done["copy_part"]) == set(names) and not site.whole_copies()
        assert site.positions("copy_part")[0] < site.positions("put_part")[-1]
        assert site.positions("complete", SPARE)[-1] < site.positions("complete", "run/")[0]

    play_copies(story)


def test_all_nodes_copy_a_renamed_directory():
    async def story(site):
        await site.begin("abc", "numbered", steps=1)
        await site.ranks[0].rename("run/step_1", "run/final")
        files = {f"run/final/rank_{rank}.pt": shard(f"1/{rank}", SHARD_BYTES) for rank in range(6)}
        await site.finish(files)
        assert set(site.done["copy_part"]) == set("abc") and not site.whole_copies()
        assert not keys_below(site.store, "run/step_1/") and not site.parts

    play_copies(story)


def test_a_node_that_does_not_save_copies_nothing():
    async def story(site):
        await site.begin("ab", "fixed", steps=1)
        await site.add("c")
        await site.finish(await save(site.ranks, "fixed", 2, SHARD_BYTES))
        assert set(site.done["copy_part"]) == set("ab")

    play_copies(story)


def test_small_nodes_leave_a_few_copies_to_the_elected_one():
    async def story(site):
        await site.begin("ab", "fixed", steps=1)
        await site.finish(await save(site.ranks, "fixed", 2, SHARD_BYTES))
        assert set(site.done["copy_part"]) == {"a"}

    play_copies(story, transfers=8)


@pytest.mark.parametrize("path", ["run/last.pt", "run/step_{}.pt"])
def test_nothing_is_copied_that_needs_no_spare(path):
    async def story(site):
        process = Process((await site.add("ab"))[1])
        for step in (1, 2, 3):
            await process.write(path.format(step), data := shard(str(step), SHARD_BYTES))
            await site.finish({path.format(step): data})
        assert not site.done["copy_part"] and not site.done["copy"]

    play_copies(story)


@pytest.mark.parametrize("fault", ["refused", "failing", "dead", "0.8.0"])
def test_the_elected_node_copies_if_another_cannot(fault, monkeypatch):
    async def story(site):
        await site.begin("ab", "fixed", steps=1)
        helper = await site.cluster.add("c")
        await site.cluster.sleep(1)
        site.ranks.append(Process(helper))  # only nodes that save make copies
        if fault == "0.8.0":
            execute = FileUploader._execute

            def without_source(uploader, order, report):
                fields = {name: getattr(order, name) for name in order.__struct_fields__}
                return execute(uploader, type(order)(**fields | {"source": None}), report)

            monkeypatch.setattr(FileUploader, "_execute", without_source)
        elif fault == "dead":
            site.hanging.add("c")
        else:
            site.copy_errors["c"] = (StoreRefused if fault == "refused" else StoreError)("no")
        files = await save(site.ranks, "fixed", 2, SHARD_BYTES)
        if fault == "dead":
            await site.cluster.until(lambda: "c" in site.asked["copy_part"])
            await site.cluster.sleep(30)  # its own file is uploaded
            helper.power_off()
        await site.finish(files)
        assert site.whole_copies() and set(site.done["copy"]) == {"a"}

    play_copies(story)


def test_the_next_elected_node_aborts_unfinished_copies():
    async def story(site):
        _, *writers = await site.add("abc")
        ranks = [Process(node) for node in writers for _ in range(2)]
        await site.finish(await save(ranks, "fixed", 1, SHARD_BYTES))
        files = await save(ranks, "fixed", 2, SHARD_BYTES)
        await site.cluster.until(lambda: site.done["copy_part"])
        site.cluster.nodes[0].power_off()
        await site.finish(files)
        assert any(site.order[at].key.startswith(SPARE) for at in site.positions("abort"))

    play_copies(story)
