"""A trainer loses its node. So does its database, but its evaluator runs elsewhere."""

import contextlib
import os
import signal
import sqlite3
import zlib

import pytest

from tests.cluster.recovery.jobs import Numbered, wait, weights
from tests.support.harness import kill_pid
from tests.support.workloads.mapping_reader import mapping

SIZE = 10 << 20


def execute(mount, statement, synchronous="FULL"):
    with contextlib.closing(sqlite3.connect(mount.path / "mlflow.db")) as database, database:
        database.execute(f"PRAGMA synchronous={synchronous}")
        return [value for value, *_ in database.execute(statement)]


def train(mount, step, synchronous="FULL"):
    Numbered().save([mount.path], step, SIZE)
    execute(mount, f"INSERT INTO metrics VALUES({step}, randomblob(100000))", synchronous)


@contextlib.contextmanager
def stopped(mounts):
    # a running supervisor would replace its worker while an fsync waits
    pids = [pid for mount in mounts for pid in (mount.supervisor_pid, mount.worker_pid)]
    try:
        for pid in pids:
            kill_pid(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            kill_pid(pid, signal.SIGCONT)


@pytest.mark.long
@pytest.mark.parametrize(
    ("tier", "synchronous"),
    [
        ("replicated", "OFF"),
        pytest.param("durable", "OFF", marks=pytest.mark.long),
        pytest.param("replicated", "FULL", marks=pytest.mark.long),
    ],
)
def test_evaluator_database_and_job_survive_the_trainer(nodes, store, tier, synchronous):
    nodes.options = ("--durable", f"file://{store}") if tier == "durable" else ()
    *others, trainer = map(nodes.add, "abc")
    execute(trainer, "CREATE TABLE metrics(step, details)")
    with contextlib.ExitStack() as stack:
        evaluators = []
        for step in (1, 2, 3):
            train(trainer, step)
            for until in {"replicated", tier}:
                wait(trainer, until)
            # only one of the two nodes has the replica
            paths = [mount.path / f"numbered/step_{step}/rank_0.pt" for mount in others]
            evaluators.append((step, stack.enter_context(mapping(*paths))))
        with stopped(others):  # so this save and its commit reach no other node
            is_synced = synchronous == "FULL"
            with pytest.raises(sqlite3.OperationalError) if is_synced else contextlib.nullcontext():
                train(trainer, 4, synchronous)
            trainer.kill_supervisor()
        for step, read in evaluators:
            assert read() == [zlib.crc32(weights(step, 0, SIZE))] * 2

    trainer = nodes.add("d")
    assert Numbered().resume([trainer.path]) == 3
    assert execute(trainer, "PRAGMA integrity_check") == ["ok"]
    assert execute(trainer, "SELECT step FROM metrics") == [1, 2, 3]
    train(trainer, 4)
    for mount in others:
        assert Numbered().resume([mount.path]) == 4
        assert execute(mount, "SELECT step FROM metrics") == [1, 2, 3, 4]


@pytest.mark.long
def test_writes_with_o_sync_survive_their_node(nodes):
    other, writer = map(nodes.add, "ab")
    ways = {"tokens.bin": os.O_TRUNC | os.O_SYNC, "frames": os.O_APPEND | os.O_DSYNC}
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:  # their mount is dead
        for name, flags in ways.items():
            fd = os.open(writer.path / name, os.O_WRONLY | os.O_CREAT | flags)
            stack.callback(os.close, fd)
            for _ in range(3):
                os.write(fd, b"frame" * 1000)
        writer.kill_supervisor()
    assert [(other.path / name).read_bytes() for name in ways] == [b"frame" * 3000] * 2
