"""Measures the longest steps of the event loop with many uploaded files: `python -m tests.benchmarks.many_names`.

The real workers run on the virtual clock, and the names are written directly to etcd or to the index. A step is the CPU
time of one task until it waits, without that of threads and of the model of etcd. So a busy machine changes little.
"""

import contextlib
import gc
import os
import stat
import time
from collections import Counter, defaultdict
from unittest import mock

import click
import greenlet
import trio

from fs.metadata.object_table import StoredObject
from fs.types import ROOT_INO, Attr
from mount.bench.report import Row
from mount.console.output import json_option
from mount.daemon.worker import GC_THRESHOLDS
from replicator.cluster.names.model import records
from replicator.writeback.cluster.store_records import encode_object
from tests.benchmarks.rows import print_rows
from tests.support.virtual import processes
from tests.support.virtual.clock import VirtualClock
from tests.support.virtual.cluster import run
from tests.support.virtual.network import EtcdServer

PER_DIRECTORY = 1000
FIRST_INO = 1 << 50
ARENA = 1000  # of a node that has left
PERIOD_S = 65  # all housekeeping runs once
AGE_NS = 24 * 3600 * 10**9
SHOWN = 5


class Steps(trio.abc.Instrument):
    """The longest step in each phase, by the function in which it ends."""

    def __init__(self):
        self.phase = ""
        self.longest = defaultdict(Counter)
        self._began_s = self._switched_s = 0.0

    def before_task_step(self, task):
        self._began_s = time.thread_time()

    def after_task_step(self, task):
        step_s = time.thread_time() - self._began_s
        if self.phase and step_s > 0.001 and task.context.get(processes.current):
            frames = [frame for frame, _ in task.iter_await_frames()]
            names = [
                frame.f_code.co_qualname
                for frame in frames
                if frame.f_globals["__name__"].startswith(("fs.", "replicator.", "mount."))
                and frame.f_globals["__name__"] not in ("fs.threads", "replicator.cluster.etcd")
            ]
            place, longest = names[-1] if names else task.name, self.longest[self.phase]
            longest[place] = max(longest[place], step_s)

    def on_switch(self, event, threads):
        """Leaves out the time in threads."""
        if threads[1].parent is None:
            self._began_s += time.thread_time() - self._switched_s
        else:
            self._switched_s = time.thread_time()

    def leave_out(self, function):
        def call(*args):
            began_s = time.thread_time()
            try:
                return function(*args)
            finally:
                self._began_s += time.thread_time() - began_s

        return call


def make_names(count, now_ns):
    """Yields the parent, the name, the attributes and the object of directories and their files."""
    inos = iter(range(FIRST_INO, FIRST_INO + 2 * count + 2))

    def make(parent, prefix, name, mode):
        is_file, times = stat.S_ISREG(mode), (now_ns,) * 3
        size, version = (100, 1 << 20 | ARENA) if is_file else (0, 0)
        attr = Attr(next(inos), mode, 2 - is_file, 0, 0, 0, size, 0, *times, version, 1 - is_file)
        stored = StoredObject.of_version(prefix + name + "/" * (not is_file), attr)
        return parent, name.encode(), attr, stored._replace(etag="etag", at_ns=now_ns)

    for number in range(count):
        if not number % PER_DIRECTORY:
            yield (above := make(ROOT_INO, "", f"images{number:x}x", stat.S_IFDIR | 0o755))
        yield make(above[2].ino, above[3].key, f"{number:x}x.jpg", stat.S_IFREG | 0o644)


def upload(cluster, stored):
    """Puts the object of a record into the bucket, because the mount follows that. Returns the record."""
    return stored._replace(etag=cluster.store.put(stored.key, b"", {}))


def fill_etcd(cluster, count):
    """Adds uploaded files to etcd. Watches do not report them."""
    model, keys = cluster.etcd.model, {}
    for parent, name, attr, stored in make_names(count, cluster.clock.time_ns() - AGE_NS):
        record = records.Record(
            attr.ino, attr.mode, 0, 0, 1, attr.ctime_ns, attr.mtime_ns, attr.version, attr.size
        )
        keys[records.name_key((parent, name))] = records.encode(record)
        keys[records.where_key(attr.ino)] = records.encode([(parent, name)])
        keys.update([encode_object(upload(cluster, stored), attr.ino, None)])
    model.keys.update({key: (value, model.revision, model.revision) for key, value in keys.items()})


def fill_index(cluster, node, count):
    index = node.parts.vfs.index
    index.reserve(2 * count)
    with index.transaction():
        for parent, name, attr, stored in make_names(count, cluster.clock.time_ns() - AGE_NS):
            index.insert_inode(attr, parent, None)
            index.insert_dentry(parent, name, attr.ino)
            node.parts.core.objects.put(upload(cluster, stored))


async def use(cluster, steps, kind, writer, publisher):
    steps.phase = f"{kind}: saves and housekeeping"
    for step in range(3):
        await writer.write(f"run/step_{step}.pt", os.urandom(100))
        await writer.remove(f"run/step_{step - 1}.pt")
        await cluster.sleep(PERIOD_S / 3)
    steps.phase = f"{kind}: status, unsaved and wait"
    await publisher.ask("status")
    await publisher.ask("unsaved")
    await publisher.ask("wait", "run")


async def until_published(cluster, node):
    await cluster.until(lambda: node.parts.cluster.names.leader.is_here)
    await cluster.until(node.parts.uploads.publisher.is_idle)


def measure(count, steps):
    def begin():
        trio.lowlevel.add_instrument(steps)
        gc.collect()
        gc.freeze()

    async def one_mount(cluster):
        node = await cluster.add()
        fill_index(cluster, node, count)
        begin()
        await use(cluster, steps, "one mount", node, node)
        steps.phase = ""

    async def three_nodes(cluster):
        first, second = await cluster.add("a"), await cluster.add("b")
        await until_published(cluster, first)
        first.kill()
        fill_etcd(cluster, count)
        begin()
        steps.phase = "cluster: a node takes over"
        await until_published(cluster, second)
        steps.phase = ""
        writer = await cluster.add("c")
        await use(cluster, steps, "cluster", writer, second)
        steps.phase = ""
        await writer.umount()  # it could win the next election
        steps.phase = "cluster: etcd fails and returns"
        cluster.etcd.is_up = False
        await cluster.until(lambda: not second.parts.cluster.names.leader.is_here)
        cluster.etcd.is_up = True
        await until_published(cluster, second)
        steps.phase = ""

    with contextlib.ExitStack() as stack:
        # long loops end their slices by the real clock
        stack.enter_context(mock.patch.object(VirtualClock, "perf_counter", time.thread_time))
        stack.enter_context(
            mock.patch.object(EtcdServer, "answer", steps.leave_out(EtcdServer.answer))
        )
        stack.callback(greenlet.settrace, greenlet.settrace(steps.on_switch))
        run(one_mount, has_store=True, is_traced=False, cluster="")
        run(three_nodes, has_store=True, is_traced=False)


@click.command()
@click.option("--names", default=200_000, show_default=True)
@json_option
def main(as_json, names):
    """Print the longest steps of the event loop, and on stderr the functions in which they end."""
    gc.set_threshold(*GC_THRESHOLDS)
    steps, rows = Steps(), []
    measure(names, steps)
    for phase, longest in steps.longest.items():
        places = [f"{name} {1000 * step_s:.0f}" for name, step_s in longest.most_common(SHOWN)]
        click.echo(f"{phase}: {', '.join(places)}", err=True)
        rows.append(Row(phase, "ms", False, {"longest step": [1000 * max(longest.values())]}))
    print_rows(rows, as_json)


if __name__ == "__main__":
    main()
