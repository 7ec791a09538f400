"""The right of a node to a log that it opens again and again, in a virtual cluster.

CKPTFS_LOG_SEEDS="7 8 9" repeats generated histories, "100-900" runs all of these.
"""

import contextlib
import copy
import errno
import itertools
import os
import random

import pytest
import trio

from fs.storage.base import ObjectMissing
from replicator.cluster.names.lookup.name_reader import CACHE_S
from replicator.cluster.names.rights.log_rights import KEEP_S
from tests.support.tiers import by_tier
from tests.support.virtual.clock import LATENESS
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS

LOG = "run/logs/train.log"


def seeds():
    found = []
    for text in os.environ.get("CKPTFS_LOG_SEEDS", by_tier("1-4", "1-60")).split():
        first, _, last = text.partition("-")
        found += range(int(first), int(last or first) + 1)
    return found


async def append(node, path, data):
    fh = await node.open(path, os.O_APPEND)
    node.append(fh, data)
    await node.close_file(fh)


def rights_of(node):
    metadata = node.parts.cluster.names.metadata
    return list(filter(metadata.rights.is_held, metadata.rights.logs()))


def requests_of(node):
    return node.parts.cluster.names.metadata.etcd.transactions


def stored(cluster, key):
    try:
        return cluster.store.read(key, 1 << 20)[0]
    except ObjectMissing:
        return None


async def three_nodes(cluster):
    nodes = [await cluster.add(name) for name in "abc"]
    await cluster.sleep(LEASE_S)
    await nodes[1].makedirs("run/logs")
    return nodes


async def log_lines(cluster, node, count=5, path=LOG):
    """Returns the lines. With the right, the last ones are not published yet."""
    lines = [b"%d\n" % number for number in range(count)]
    for line in lines:
        await cluster.sleep(0.05)
        await append(node, path, line)
    return b"".join(lines)


class History:
    """Random calls, one after the other on any node. *files* has what one machine would have, by path."""

    def __init__(self, cluster, nodes, rng):
        self.cluster, self.nodes, self.rng = cluster, nodes, rng
        self.files, self.directory = {}, "run/logs"
        self.numbers = itertools.count()
        self.late_closes = 0

    def any_file(self):
        return self.rng.choice(sorted(self.files))

    async def log(self, node):
        path = f"{self.directory}/{self.rng.choice('xy')}.log"
        for _ in range(self.rng.choice((1, 4, 8))):
            await self.cluster.sleep(self.rng.choice((0.001, 0.05, 0.3)))
            line = b"%d\n" % next(self.numbers)
            await append(node, path, line)
            self.files[path] = self.files.get(path, b"") + line
            self.late_closes += bool(rights_of(node))

    async def read(self, node):
        path = self.any_file()
        assert await node.read(path) == self.files[path]

    async def stat(self, node):
        path = self.any_file()
        assert (await node.stat(path)).size == len(self.files[path])

    async def list(self, node):
        names = await node.listdir(self.directory)
        directory = (await node.stat(self.directory)).ino
        listed = node.parts.vfs.catalog.scan(directory, 0, len(names))
        sizes = {os.fsdecode(one.name): node.parts.vfs.getattr(one.attr.ino).size for one in listed}
        assert sizes == {
            path.rpartition("/")[2]: len(data)
            for path, data in self.files.items()
            if path.rpartition("/")[0] == self.directory
        }

    async def rewrite(self, node):
        path = self.any_file()
        self.files[path] = b"anew %d\n" % next(self.numbers)
        await node.write(path, self.files[path])

    async def remove(self, node):
        path = self.any_file()
        await node.remove(path)
        del self.files[path]

    async def rotate(self, node):
        path = self.any_file()
        new = f"{path.rpartition('/')[0]}/{next(self.numbers)}.log"
        await node.rename(path, new)
        self.files[new] = self.files.pop(path)

    async def move_directory(self, node):
        old, new = self.rng.choice(("run", "run/logs")), f"old{next(self.numbers)}"
        await node.rename(old, new)
        await node.makedirs(self.directory)
        for path in [path for path in self.files if path.startswith(old + "/")]:
            self.files[new + path.removeprefix(old)] = self.files.pop(path)

    async def wait(self, node):
        assert not (await node.ask("wait")).unsaved
        assert {path: stored(self.cluster, path) for path in self.files} == self.files

    async def ls(self, node):
        for entry in (await node.ask("ls", self.directory)).entries:
            path = f"{self.directory}/{os.fsdecode(entry.name)}"
            if entry.state == "durable":
                assert stored(self.cluster, path) == self.files[path]

    async def rest(self, node):
        await self.cluster.sleep(self.rng.choice((0.5, 2, 8)))

    async def mount_again(self, node):
        node.kill()
        await node.worker.ended.wait()
        await node.mount()
        await self.cluster.sleep(LEASE_S)

    async def play(self, count):
        writer = self.nodes[1]
        others = [self.read, self.stat, self.list, self.rewrite, self.remove, self.rotate]
        others += self.move_directory, self.wait, self.ls, self.rest, self.log
        for _ in range(count):
            writer = self.rng.choice([writer] * 4 + self.nodes)
            await self.log(writer)
            call = self.rng.choice(others) if self.rng.random() > 0.03 else self.mount_again
            node = writer if call == self.mount_again else self.rng.choice(self.nodes)
            self.cluster.trace(call.__name__, node.name, "after", writer.name)
            await call(node)
        for node, path in itertools.product(self.nodes, self.files):
            assert await node.read(path) == self.files[path]


@pytest.mark.parametrize("seed", seeds())
def test_random_calls_on_logs_have_the_results_of_one_machine(seed):
    async def story(cluster):
        history = History(cluster, await three_nodes(cluster), random.Random(seed))
        await history.play(40)
        assert history.late_closes > 10

    run(story, seed=seed, has_store=True, directory_cache_s=0.0)


@pytest.mark.parametrize("seed", seeds())
def test_readers_and_writers_side_by_side_miss_no_closed_line(seed):
    async def story(cluster):
        nodes, rng = await three_nodes(cluster), random.Random(seed)
        await nodes[1].write(LOG, b"start\n")
        closed = [b"start"]

        async def write(node, pauses_s):
            for number in range(len(pauses_s) * 20):
                await cluster.sleep(rng.choice(pauses_s))
                line = b"%s%d" % (node.name.encode(), number)
                await append(node, LOG, line + b"\n")
                closed.append(line)

        async def read(node):
            for _ in range(15):
                await cluster.sleep(rng.uniform(0, 1.5))
                before = set(closed)
                assert before <= set((await node.read(LOG)).split())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, nodes[1], (0, 0.001, 0.01, 0.02, 0.1, 0.2))
            nursery.start_soon(write, nodes[2], (rng.uniform(0.2, 0.9),))
            for node in nodes:
                nursery.start_soon(read, node)
        for node in nodes:
            assert sorted((await node.read(LOG)).split()) == sorted(closed)

    run(story, seed=seed)


@pytest.mark.parametrize("seed", seeds())
def test_a_holder_and_a_node_that_merges_do_not_wait_for_each_other(seed):
    async def story(cluster):
        nodes, rng = await three_nodes(cluster), random.Random(seed)
        await nodes[1].write(LOG, b"")

        async def write(node):
            for _ in range(30):
                await cluster.sleep(rng.choice((0, 0, 0.002, 0.05)))
                with trio.fail_after(60):
                    await append(node, LOG, b"line\n")

        async with trio.open_nursery() as nursery:
            for node in nodes * 2:
                nursery.start_soon(write, node)
        assert await nodes[0].read(LOG) == b"line\n" * 180

    run(story, seed=seed)


def test_appends_ask_etcd_only_now_and_then():
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        lines = await log_lines(cluster, b)
        before = requests_of(b)
        lines += await log_lines(cluster, b, 100)
        assert requests_of(b) - before < 40
        with trio.fail_after(2 * KEEP_S):
            await cluster.until(lambda: not rights_of(b))
        assert await c.read(LOG) == lines
        b.freeze()
        # Nothing is left to recall, but b may cache the name.
        with trio.fail_after(1 + (1 + LATENESS) * CACHE_S):
            await c.rename("run", "old")

    run(story)


@pytest.mark.parametrize("use", ["seldom", "synced", "no log", "linked"])
def test_other_uses_get_no_right(use):
    async def story(cluster):
        _, b, _ = await three_nodes(cluster)
        path = "run/tokens.bin" if use == "no log" else LOG
        await append(b, path, b"first\n")
        if use == "linked":
            await b.link(LOG, "run/other.log")
        for _ in range(6):
            await cluster.sleep(KEEP_S + 1 if use == "seldom" else 0.05)
            fh = await b.open(path, os.O_APPEND)
            b.append(fh, b"line\n")
            if use == "synced":
                await b.worker.call(b.parts.vfs.fsync, fh)
            await b.close_file(fh)
            assert not rights_of(b)

    run(story)


def test_lines_are_published_before_the_next_change_of_their_node():
    async def story(cluster):
        a, b, _ = await three_nodes(cluster)
        lines = await log_lines(cluster, b)
        await b.write("run/done", b"1")
        directory = await a.stat("run/logs")
        # the worker's own lookup recalls nothing
        found = await a.worker.call(a.parts.vfs.lookup, directory.ino, b"train.log")
        assert found.size == len(lines)

    run(story)


def test_a_paused_holder_is_waited_for():
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        lines = await log_lines(cluster, b)
        b.freeze()
        found = []

        async def read():
            found.append(await c.read(LOG))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await cluster.sleep(LEASE_S / 3)
            assert not found
            b.heal()
        assert found == [lines]

    run(story)


def test_a_holder_that_other_nodes_cannot_reach_gives_up_its_right():
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        lines = await log_lines(cluster, b)
        b.cut(PEERS)
        with trio.fail_after(1):
            assert (await c.stat(LOG)).size == len(lines)

    run(story)


@pytest.mark.parametrize("fault", ["freeze", "cut"])
def test_a_holder_that_was_taken_for_dead_loses_no_line(fault):
    async def story(cluster):
        nodes = _, b, c = await three_nodes(cluster)
        lines = await log_lines(cluster, b, 100)
        with trio.move_on_after(2):
            await cluster.keep_timers_exact()
        await append(b, LOG, b"late\n")
        assert rights_of(b)
        getattr(b, fault)()
        await append(c, LOG, b"other\n")
        assert any("train.log may lack the last second" in line for line in cluster.log)
        b.heal()
        await cluster.sleep(3 * LEASE_S)
        await append(b, LOG, b"end\n")
        found = {await node.read(LOG) for node in nodes}
        assert found == {lines + b"other\nlate\nend\n"}

    run(story)


def test_a_lost_holder_costs_only_its_last_second():
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        lines = await log_lines(cluster, b, 200)
        b.power_off()
        assert not (await c.ask("wait", timeout_s=6 * LEASE_S)).unsaved
        left = await c.read(LOG)
        assert lines.startswith(left)
        assert len(left.split()) >= 200 - 3 / 0.05
        await c.rename("run", "old")

    run(story, has_store=True)


def test_a_holder_that_unmounts_leaves_no_right():
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        lines = await log_lines(cluster, b)
        await b.umount()
        assert await c.read(LOG) == lines
        assert not any("may lack" in line for line in cluster.log)

    run(story)


def test_a_call_waits_for_a_holder_that_lives_and_does_not_answer():
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        await log_lines(cluster, b)
        b.parts.vfs.writing.is_closing = lambda ino: True
        with trio.move_on_after(150) as patience:
            await c.stat(LOG)
        assert patience.cancelled_caught

    run(story, has_store=True)


def test_a_timeout_that_the_user_has_set_ends_the_wait_for_a_holder():
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        await log_lines(cluster, b)
        b.parts.vfs.writing.is_closing = lambda ino: True
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            await c.stat(LOG)
        answer = await c.ask("wait", timeout_s=120.0)
        assert answer.timed_out

    run(story, has_store=True, read_timeout_s=60.0)


@pytest.mark.parametrize("change", ["rotate", "remove", "move"])
def test_a_holder_changes_the_name_of_its_log_while_etcd_is_down(change):
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        await b.walk()
        await log_lines(cluster, b)
        await cluster.sleep(2)
        cluster.etcd.is_up = False
        with trio.fail_after(40):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(change_name, b, change)
                await cluster.sleep(20)
                cluster.etcd.is_up = True
        await cluster.sleep(5)
        wanted = await b.walk()
        assert LOG not in wanted
        assert await c.walk() == wanted
        assert not keys_of_rights(cluster)

    run(story)


async def change_name(node, change):
    if change == "rotate":
        await node.rename(LOG, "run/logs/old.log")
    elif change == "remove":
        await node.remove(LOG)
    else:
        await node.rename("run", "finished")


def keys_of_rights(cluster):
    return [key for key in cluster.etcd.model.keys if key.startswith(b"_right/")]


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("change", ["rotate", "move"])
def test_a_backup_of_etcd_with_a_right_undoes_no_later_change(change, seed):
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        await log_lines(cluster, b)
        await cluster.sleep(2)
        model = cluster.etcd.model
        keys = {key: kv for key, kv in model.keys.items() if not model._leased.get(key)}
        history = copy.copy(model.history)
        await log_lines(cluster, b)
        await change_name(b, change)
        await cluster.sleep(20)
        wanted = await c.walk()
        cluster.etcd.lose_data()
        model = cluster.etcd.model
        model.keys.update(keys)
        model.history, model.revision = history, len(history) - 1
        for watch in cluster.etcd.watches:
            watch.moved.set()
        await cluster.sleep(30)
        assert await (await cluster.add("d")).walk() == wanted

    run(story, seed=seed)


async def keep_logging(cluster, node, paths):
    with contextlib.suppress(FileNotFoundError):
        for path in itertools.cycle(paths):
            await append(node, path, b"loss 1\n")
            await cluster.sleep(0.1 / len(paths))


@pytest.mark.parametrize("until", ["replicated", "durable"])
def test_wait_on_another_node_ends_while_the_job_logs(until):
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_logging, cluster, b, [LOG])
            await cluster.sleep(5.03)
            await b.write("run/step_1/model.pt", bytes(8 << 20))
            assert not (await c.ask("wait", "run", until=until, timeout_s=30.0)).timed_out
            nursery.cancel_scope.cancel()

    run(story, has_store=until == "durable", bytes_per_s=1 << 20)


def test_a_run_can_be_moved_while_its_loggers_are_slow():
    def slow_down(node, delay_s):
        rights = node.parts.cluster.names.metadata.rights

        async def give_up_slowly(right, give_up=rights._give_up):
            await trio.sleep(delay_s)
            await give_up(right)

        rights._give_up = give_up_slowly

    async def story(cluster):
        a, b, c = await three_nodes(cluster)
        async with trio.open_nursery() as nursery:
            for node in b, c:
                nursery.start_soon(keep_logging, cluster, node, [f"run/logs/{node.name}.log"])
            await cluster.sleep(2)
            slow_down(b, 0.5)
            slow_down(c, 1)
            with trio.fail_after(4):
                await a.rename("run", "old")
            assert not rights_of(b) + rights_of(c)

    run(story)


def test_a_lost_holder_leaves_no_keys_once_its_log_is_used():
    async def story(cluster):
        _, b, c = await three_nodes(cluster)
        await log_lines(cluster, b)
        assert keys_of_rights(cluster)
        b.power_off()
        await c.stat(LOG)
        assert not keys_of_rights(cluster)

    run(story)


def test_a_node_has_no_right_while_it_waits():
    async def story(cluster):
        _, b, _ = await three_nodes(cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_logging, cluster, b, [LOG])
            await cluster.sleep(2)
            await b.write("run/step_1/model.pt", bytes(8 << 20))
            async with trio.open_nursery() as waiting:
                waiting.start_soon(b.ask, "wait")
                await cluster.sleep(1)
                assert not rights_of(b)
            await cluster.sleep(1)
            assert rights_of(b)
            nursery.cancel_scope.cancel()

    run(story, has_store=True, bytes_per_s=1 << 20)
