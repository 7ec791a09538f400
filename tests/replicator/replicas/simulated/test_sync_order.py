"""After the loss of one node, no change has passed the bytes that were synced before it."""

import errno
import os
import pickle
import random

import pytest
import trio

from fs.types import Op, SpaceUse
from replicator.cluster.transport.peer_client import CALL_S
from tests.replicator.replicas.simulated.test_lost_versions import (
    previous_copies,
    read,
    start,
    warnings,
)
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.descriptors import Descriptors
from tests.support.virtual.network import PEERS
from tests.support.virtual.writer import Process

LARGE = 2 << 20
SLOW = LARGE / 2  # bytes a second
NEW, EDIT, APPEND = os.O_WRONLY | os.O_TRUNC, os.O_RDWR, os.O_WRONLY | os.O_APPEND
LANES = pytest.mark.parametrize("has_passthrough", [False, True], ids=["plain", "passthrough"])


class SyncedFile:
    """An open file, and the *data* that it must have."""

    def __init__(self, node, path, *, has_passthrough=False):
        self.path, self.data = f"run/{path}", bytearray()
        self.calls = Descriptors(Process(node), has_passthrough=has_passthrough)
        self._rng = random.Random(path)
        node.parts.cache.manager.admission.why_plain = lambda ino: None  # there is room

    async def begin(self, flags, size=LARGE):
        await self.calls.open(0, self.path, flags | os.O_CREAT)
        await self.write(size)
        return self

    async def write(self, size, at=None, call="write"):
        at = len(self.data) if at is None else at
        self.data[at : at + size] = data = self._rng.randbytes(size)
        await getattr(self.calls, call)(0, at, data)

    async def sync(self):
        """Returns how long the call takes."""
        began_s = trio.current_time()
        await self.calls.fsync(0)
        return trio.current_time() - began_s

    async def is_on(self, node):
        return await read(node, self.path) == self.data


async def lose(cluster, node):
    node.power_off()
    await cluster.sleep(3 * LEASE_S)


def sent_bytes(node):
    return node.parts.cluster.replicas.peer_server.sent_bytes


@LANES
def test_synced_bytes_survive_and_cost_only_their_pieces(has_passthrough):
    names = {"traj.xtc": NEW, "tokens.bin": NEW, "a.npy": EDIT, "b.npy": EDIT, "a.log": APPEND}

    async def story(cluster):
        writer, other = await start(cluster)
        files = [SyncedFile(writer, name, has_passthrough=has_passthrough) for name in names]
        for file, flags in zip(files, names.values(), strict=True):
            await file.begin(flags)
        for step in range(7):
            before = sent_bytes(writer)
            for file, flags in zip(files, names.values(), strict=True):
                await file.write(1000)
                if flags != APPEND:
                    await file.write(10, at=step * 100_000)
                await file.sync()
            if step == 3:  # the patched copies become replicas
                await cluster.sleep(10)
                assert not previous_copies(cluster)
            assert step < 3 or sent_bytes(writer) - before < LARGE / 2
        assert not warnings(writer)
        await lose(cluster, writer)
        assert [file.path for file in files if not await file.is_on(other)] == []
        await other.ask("drain")
        stored = cluster.store._objects
        assert [file.path for file in files if stored[file.path].data != file.data] == []

    run(story, has_store=True, bytes_per_s=20 * SLOW)


@pytest.mark.parametrize("name", ["traj.xtc", "tokens.bin"])
def test_a_loss_inside_an_fsync_leaves_the_one_before(name):
    async def story(cluster):
        writer, _ = await start(cluster)
        file = await SyncedFile(writer, name).begin(NEW)
        for _ in range(3):
            await file.write(1000)
            await file.sync()
        await cluster.sleep(10)
        synced = bytes(file.data)
        await file.write(1000, at=0)
        await file.write(2 * LARGE)
        with trio.move_on_after(1):
            await file.sync()
        writer.power_off()
        reader = await cluster.add("c")
        assert await read(reader, file.path) == synced
        assert f"changes of {file.path} were lost" in warnings(reader)

    run(story, bytes_per_s=SLOW)


@pytest.mark.parametrize("way", ["first fsync", "O_SYNC", "msync", "rename", "small"])
def test_a_change_waits_for_a_file_that_was_synced_before(way):
    async def story(cluster):
        writer, other = await start(cluster)
        await writer.write("run/input", b"1")
        file = SyncedFile(writer, "frames", has_passthrough=True)
        if way == "O_SYNC":
            await file.begin(NEW | os.O_SYNC)
        elif way == "msync":
            await file.begin(EDIT | os.O_TRUNC, 0)
            await file.calls.truncate(0, LARGE)
            for step in range(3):
                await writer.makedirs(f"run/{step}")
                await file.write(LARGE, at=0, call="store")
        else:
            await file.begin(NEW, LARGE // 4 if way == "small" else LARGE)
            await file.sync()
        if way == "rename":
            await file.write(1000)
            await file.sync()
            await file.write(LARGE)
        if way in ("rename", "small"):
            await file.calls.close(0)
            await writer.rename(file.path, "run/done")
            file.path = "run/done"
        await writer.remove("run/input")
        await lose(cluster, writer)
        assert await file.is_on(other)

    run(story, bytes_per_s=SLOW)


def obstruct(node, fault):
    if fault == "silent":
        node.cut(PEERS)
    else:
        node.parts.vfs.arena.space = lambda: SpaceUse(1 << 30, 1 << 30, 0)


@pytest.mark.parametrize("fault", ["silent", "full"])
def test_fsync_waits_until_a_node_takes_a_copy(fault):
    async def story(cluster):
        cluster.is_job = True
        writer, other = await start(cluster)
        file = await SyncedFile(writer, "frames").begin(APPEND)
        await file.sync()
        obstruct(other, fault)

        async def mend():
            await cluster.sleep(9 * CALL_S)
            assert "run/frames would be lost with this node: its fsync waits" in warnings(writer)
            other.heal()
            vars(other.parts.vfs.arena).pop("space", None)

        await file.write(1000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mend)
            assert await file.sync() > 8 * CALL_S
        writer.kill()
        assert await file.is_on(other)

    run(story)


@pytest.mark.parametrize("fault", ["full", "alone"])
def test_fsync_fails_if_no_node_ever_takes_a_copy(fault):
    async def story(cluster):
        writer, other = await start(cluster)
        if fault == "alone":
            await other.umount()
        else:
            obstruct(other, fault)
        file = await SyncedFile(writer, "frames").begin(NEW)
        with pytest.raises(OSError, match="no other node has room") as failure:
            await file.sync()
        assert failure.value.errno == errno.EIO

    run(story)


def test_the_store_takes_synced_bytes_if_no_node_has_room():
    async def story(cluster):
        writer, other = await start(cluster)
        obstruct(other, "full")
        file = await SyncedFile(writer, "frames").begin(NEW)
        assert await file.sync() < CALL_S
        assert cluster.store._objects[file.path].data == file.data

    run(story, has_store=True, bytes_per_s=SLOW)


@pytest.mark.parametrize("is_closed", [False, True])
def test_no_name_lets_a_change_pass_bytes_with_o_sync(is_closed):
    async def story(cluster):
        writer, other = await start(cluster)
        file = SyncedFile(writer, "tokens.bin")
        await file.begin((APPEND if is_closed else NEW) | os.O_SYNC)
        if is_closed:
            await file.calls.close(0)
        await writer.write("run/model.bin", b"1")
        await lose(cluster, writer)
        assert await file.is_on(other)

    run(story, bytes_per_s=SLOW)


def test_a_synced_database_keeps_its_write_ahead_log():
    async def story(cluster):
        writer, other = await start(cluster)
        files = [await SyncedFile(writer, name).begin(EDIT) for name in ("a.db-wal", "a.db")]
        for file in files * 4:  # the last checkpoint has copied only a part of the log
            await file.write(1000, at=0)
            await file.sync()
        await lose(cluster, writer)
        assert [await file.is_on(other) for file in files] == [True, True]

    run(story)


def test_a_patch_changes_no_open_copy_and_hides_no_damage():
    async def story(cluster):
        writer, other = await start(cluster)
        file = await SyncedFile(writer, "table").begin(EDIT)
        for _ in range(2):
            await file.write(1000, at=0)
            await file.sync()
        await cluster.sleep(10)
        with other.parts.vfs.arena.opened((await other.stat(file.path)).ino, os.O_RDONLY) as fd:
            before = file.data[:1000]
            await file.write(1000, at=0)
            await file.sync()
            assert os.pread(fd, 1000, 0) == before
        (path,) = (other.run_dir / "arena/logs").iterdir()
        mtime_ns = path.stat().st_mtime_ns
        path.write_bytes(bytes(LARGE))
        os.utime(path, ns=(mtime_ns, mtime_ns))
        await cluster.sleep(10)
        await lose(cluster, writer)
        assert await file.is_on(other)

    run(story)


def test_no_lost_file_is_emptied_because_of_its_name():
    async def story(cluster):
        writer, other = await start(cluster)
        writer.cut(PEERS)
        await writer.write("run/new", b"lines")
        await writer.rename("run/new", "run/train.log")
        await lose(cluster, writer)
        with pytest.raises(OSError) as raised:
            await other.open("run/train.log", os.O_APPEND)
        assert raised.value.errno == errno.EIO

    run(story)


def test_a_large_file_that_is_synced_once_and_closed_survives():
    async def story(cluster):
        writer, other = await start(cluster)
        file = await SyncedFile(writer, "result").begin(NEW)
        await file.sync()
        await file.calls.close(0)
        await writer.makedirs("run/done")
        await lose(cluster, writer)
        assert await file.is_on(other)

    run(story, bytes_per_s=SLOW)


async def write_synced(node, name, size=LARGE):
    file = await SyncedFile(node, name).begin(NEW, size)
    await file.sync()
    await file.calls.close(0)
    return file


@pytest.mark.parametrize("way", ["rename", pytest.param("marker", marks=pytest.mark.long)])
def test_a_result_survives_with_the_sign_that_it_is_done(way):
    async def story(cluster):
        writer, other = await start(cluster)
        for part in "ab":
            file = await write_synced(writer, "part.tmp" if way == "rename" else part)
            if way == "rename":
                await writer.rename(file.path, f"run/{part}")
            else:
                await writer.write("run/progress", part.encode())
        await lose(cluster, writer)
        assert await read(other, "run/b") == file.data

    run(story, bytes_per_s=SLOW)


async def save_and_sync(ranks, layout, step):
    """Returns how long the longest fsync of weights has taken."""
    directory = {"fixed": "last", "staged": f"step_{step}.tmp"}.get(layout, f"step_{step}")
    is_dcp, stalls_s = layout in ("dcp", "fixed", "staged"), []
    for number, rank in enumerate(ranks):
        name = f"__{number}_0.distcp" if is_dcp else f"rank{number}.bin"
        fh = await rank.begin(f"run/{directory}/{name}", bytes([step]) * LARGE)
        began_s = trio.current_time()
        await rank.sync(fh)
        stalls_s.append(trio.current_time() - began_s)
        await rank.close(fh)
    marker = f"run/{directory}/{'.metadata' if is_dcp else 'meta.json'}"
    marker = "run/latest" if layout == "pointer" else marker
    data = directory.encode() if layout == "pointer" else pickle.dumps(step)
    began_s = trio.current_time()
    await ranks[0].write_and_sync(marker + ".tmp", b"{}" if marker.endswith("json") else data)
    await ranks[0].rename(marker + ".tmp", marker, Op(0, 0, 10 * step))
    if layout == "staged":
        await ranks[0].rename(f"run/{directory}", f"run/step_{step}", Op(0, 0, 10 * step + 1))
    return max(*stalls_s, trio.current_time() - began_s)


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("layout", ["dcp", "fixed", "staged", "pointer", "commit", "undeclared"])
def test_only_a_declared_save_with_a_safe_predecessor_goes_on(layout, nodes):
    async def story(cluster):
        writer = (await start(cluster))[0] if nodes == 2 else await cluster.add()
        ranks, copy_s = [Process(writer), Process(writer)], LARGE / SLOW / 2
        assert await save_and_sync(ranks, layout, 1) > copy_s
        for step in 2, 3:
            await cluster.sleep(30)
            stall_s = await save_and_sync(ranks, layout, step)
            assert stall_s > copy_s if layout == "undeclared" else stall_s < copy_s / 5
        await cluster.sleep(30)
        for name in "step_3/embeddings.pt", "last/embeddings.pt", "other/step_3/__0_0.distcp":
            assert await (await SyncedFile(writer, name).begin(NEW)).sync() > copy_s
        if layout == "dcp":  # corrections in finished saves
            for name in "step_2/__0_0.distcp", "step_3/__0_0.distcp":
                assert await (await SyncedFile(writer, name).begin(NEW)).sync() > copy_s

    rules = [{"path": "**", "commit": "meta.json"}] * (layout == "commit")
    alone = {"cluster": "", "has_store": True} if nodes == 1 else {}
    run(story, bytes_per_s=SLOW, rules=rules, **alone)


@pytest.mark.long
@pytest.mark.parametrize("stalls_s", [(0, 0, 0, 7), (40,) * 4])
@pytest.mark.parametrize("name", ["field.dat", "model.bin"])
@pytest.mark.parametrize("lost", ["one", "all"])
def test_no_stall_lets_a_state_pass_its_synced_data(lost, name, stalls_s):
    async def story(cluster):
        writer, other = await start(cluster)
        job = Process(writer)
        for step, stall_s in zip(b"1234", stalls_s, strict=True):
            await cluster.sleep(70)
            await job.write_and_sync(f"run/{name}", bytes([step]) * LARGE)
            await cluster.sleep(stall_s)
            await job.write("run/state.json", bytes([step]))
        await cluster.sleep(2)
        if lost == "all":
            data, state = (
                cluster.store._objects[f"run/{one}"].data for one in (name, "state.json")
            )
        else:
            await lose(cluster, writer)
            data, state = [await other.read(f"run/{one}") for one in (name, "state.json")]
        assert data[:1] >= state >= b"3"

    run(story, has_store=lost == "all", bytes_per_s=SLOW / 25)


@pytest.mark.parametrize("flags", [NEW | os.O_SYNC, APPEND | os.O_DSYNC])
def test_no_other_node_passes_a_write_with_o_sync(flags):
    async def story(cluster):
        writer, other = await start(cluster)
        file = await SyncedFile(writer, "tokens.bin", has_passthrough=True).begin(flags)
        await other.makedirs("run/done")
        assert not warnings(writer)
        await lose(cluster, writer)
        assert await file.is_on(other)

    run(story, bytes_per_s=SLOW)


def test_no_other_node_passes_a_result():
    async def story(cluster):
        writer, other = await start(cluster)
        file = await write_synced(writer, "result")
        await other.makedirs("run/done")
        await lose(cluster, writer)
        assert await file.is_on(other)

    run(story, bytes_per_s=SLOW)


@pytest.mark.long
def test_an_fsync_waits_for_the_successor_of_a_dead_holder():
    async def story(cluster):
        writer, *others = *await start(cluster), await cluster.add("c")
        file = await SyncedFile(writer, "frames").begin(APPEND)
        await file.sync()
        await cluster.sleep(10)
        locations, ino = writer.parts.cluster.replicas.locations, (await writer.stat(file.path)).ino
        await writer.worker.call(locations.look_up, [ino])
        other, holder = sorted(others, key=lambda node: node.name in locations.live(ino))
        holder.kill()
        await cluster.sleep(LEASE_S / 2)
        await file.write(1000)
        await file.sync()
        await lose(cluster, writer)
        assert await file.is_on(other)

    run(story, bytes_per_s=SLOW)


def test_fsync_fails_if_the_others_have_gone_back_meanwhile():
    """The node publishes its version, and counts as dead before any other has a copy."""

    async def story(cluster):
        writer, other = await start(cluster)
        file = await SyncedFile(writer, "a.npy").begin(EDIT, 100)
        await file.sync()
        await cluster.sleep(5)

        async def interrupt():
            await trio.sleep(1)
            writer.cut()
            await cluster.sleep(3 * LEASE_S)
            assert await read(other, file.path) == file.data[:100]
            writer.heal()

        writer.cut(PEERS)
        await file.write(100)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(interrupt)
            with pytest.raises(OSError, match="counted as dead") as failure:
                await file.sync()
        assert failure.value.errno == errno.EIO

    run(story)
