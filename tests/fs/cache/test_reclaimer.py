"""The memory of large files is freed outside the event loop, and is free when the call returns."""

import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trio
import trio.testing

from fs.cache import reclaimer
from fs.cache.reclaimer import LARGE_BYTES
from fs.fuse.backing import BackingFiles
from fs.fuse.takeover import OpenTable
from fs.metadata.database import RECENT_OPS
from fs.types import ROOT_INO, Change, Op, SpaceUse
from tests.support.nodes.fetch_node import OP, FetchNode
from tests.support.waiting import DEADLINE_S

DATA = b"x" * (2 * LARGE_BYTES)
Action = Callable[[FetchNode, int], Awaitable[object]]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[FetchNode]:
    node = FetchNode(tmp_path)
    yield node
    node.close()


def run(node: FetchNode, scenario: Action) -> None:
    """Runs *scenario* with the inode of the large file "big"."""

    async def main() -> None:
        async with node.running(), trio.open_nursery() as nursery:
            nursery.start_soon(node.arena.reclaimer.run)
            ino = await node.add_durable("big", DATA)
            await trio.testing.wait_all_tasks_blocked()
            await scenario(node, ino)
            nursery.cancel_scope.cancel()

    trio.run(main)


def used_bytes(node: FetchNode, backing: os.stat_result) -> int:
    """Returns the memory of a backing file, as long as it has a name or this process has a descriptor of it."""
    for directory in ("/proc/self/fd", node.arena.root / "data", node.arena.root / "held"):
        for name in os.listdir(directory):
            try:
                status = os.stat(f"{directory}/{name}")
            except FileNotFoundError:
                continue
            if os.path.samestat(status, backing) and status.st_blocks:
                return status.st_blocks * 512
    return 0


async def unlink(node: FetchNode, ino: int) -> None:
    await node.vfs.unlink(ROOT_INO, b"big", OP)


async def replace(node: FetchNode, ino: int) -> None:
    await node.add_durable("new", b"new")
    await node.vfs.rename((ROOT_INO, b"new"), (ROOT_INO, b"big"), 0, OP)


async def overwrite(node: FetchNode, ino: int) -> None:
    await node.vfs.release(await node.open(ino, os.O_WRONLY | os.O_TRUNC))
    assert node.attr(ino).size == 0


async def truncate(node: FetchNode, ino: int) -> None:
    before, reader = node.attr(ino), await node.open(ino)
    await node.vfs.setattr(ino, Change(size=3), OP)
    assert (node.backing(ino), node.attr(ino).size) == (b"xxx", 3)
    assert node.attr(ino).version == before.version + 1
    assert not node.open_files.has_unsaved_bytes(node.attr(ino))
    await node.vfs.release(reader)


async def close_last(node: FetchNode, ino: int) -> None:
    """The last close with passthrough. A descriptor stands for the backing id."""
    table = OpenTable(node.arena.root.parent, fresh=True)
    backings = BackingFiles(-1, node.arena, table)
    fh = await node.open(ino)
    table.add_open(fh, node.arena.open(ino), b"")
    await unlink(node, ino)
    backings.prepare_release(ino)
    await node.vfs.release(fh)
    await node.arena.reclaimer.wait()
    with mock.patch.object(backings, "close_id", os.close):
        backings.close(ino)
    await node.add_durable("next", b"next")  # a writer finds the memory free


async def unpin(node: FetchNode, ino: int) -> None:
    pin = node.open_files.pins.pin(node.attr(ino), has_writers=False)
    assert pin is not None
    await unlink(node, ino)
    pin.close()
    await node.arena.reclaimer.wait()


async def give_up_pin(node: FetchNode, ino: int) -> None:
    pin = node.open_files.pins.pin(node.attr(ino), has_writers=False)
    assert pin is not None
    await unlink(node, ino)
    node.open_files.pins.give_up()
    await node.arena.reclaimer.wait()
    pin.close()


async def give_up_held(node: FetchNode, ino: int) -> None:
    node.open_files.pins.held.hold(node.index.version_id(ino, node.attr(ino).version), ino)
    await unlink(node, ino)
    node.open_files.pins.give_up()
    await node.arena.reclaimer.wait()


async def evict(node: FetchNode, ino: int) -> None:
    assert await node.cache.evictor.evict([ino]) == [None]


ACTIONS = [
    unlink,
    replace,
    overwrite,
    truncate,
    close_last,
    unpin,
    give_up_pin,
    give_up_held,
    evict,
]


@pytest.mark.parametrize("action", ACTIONS)
def test_the_loop_frees_no_large_file(
    node: FetchNode, action: Action, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_loop: list[str] = []

    async def scenario(node: FetchNode, ino: int) -> None:
        backing, loop, lock = node.arena.stat(ino), threading.get_ident(), threading.Lock()

        def watch(name: str) -> None:
            call = getattr(os, name)

            def watched(*args: Any, **kwargs: Any) -> Any:
                with lock:
                    before = used_bytes(node, backing)
                    result = call(*args, **kwargs)
                    is_freed = before - used_bytes(node, backing) >= LARGE_BYTES
                if is_freed and threading.get_ident() == loop:
                    on_loop.append(name)
                return result

            patch.setattr(os, name, watched)

        with monkeypatch.context() as patch:
            for name in ("close", "unlink", "rename", "dup2", "ftruncate"):
                watch(name)
            await action(node, ino)
        assert used_bytes(node, backing) < LARGE_BYTES

    run(node, scenario)
    assert not on_loop


def test_slow_unlink_keeps_its_result_for_the_next_worker(
    node: FetchNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_close, close_all = threading.Event(), reclaimer._close_all

    def close_later(fds: list[int]) -> None:
        may_close.wait(DEADLINE_S)
        close_all(fds)

    async def scenario(node: FetchNode, ino: int) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.vfs.unlink, ROOT_INO, b"big", Op(0, 0, 7))
            while not node.arena.reclaimer.is_busy:  # noqa: ASYNC110
                await trio.sleep(0.001)
            await node.vfs.mkdir(ROOT_INO, b"d", 0o755, Op(0, 0, 7 + RECENT_OPS))
            recorded = node.index.recorded_op(7)
            may_close.set()
        assert recorded == ino
        assert node.index.recorded_op(7) is None

    monkeypatch.setattr(reclaimer, "_close_all", close_later)
    run(node, scenario)


@pytest.mark.parametrize(
    ("is_owed", "free_bytes", "passing"),
    [
        (False, 1 << 30, {"append", "rewrite", "create"}),
        (True, 1 << 30, {"append"}),
        (False, 0, set()),
    ],
)
def test_an_open_waits_only_for_memory_that_it_may_need(
    node, monkeypatch, is_owed, free_bytes, passing
):
    may_close, opened = trio.Event(), set()

    async def close_later(call):
        await may_close.wait()

    async def note(name, call):
        await call
        opened.add(name)

    async def scenario(node, ino):
        log, table = await node.add_durable("log", b"1"), await node.add_durable("table", b"1")
        monkeypatch.setattr(node.arena, "_limit_bytes", None)
        monkeypatch.setattr(node.arena, "space", lambda: SpaceUse(free_bytes, 0, 0))
        fd = node.arena.open(ino)
        await unlink(node, ino)
        monkeypatch.setattr(reclaimer, "_try_in_thread", close_later)
        node.arena.reclaimer.close(fd, is_owed=is_owed)
        calls = {
            "append": node.open(log, os.O_WRONLY | os.O_APPEND),
            "rewrite": node.open(table, os.O_WRONLY | os.O_TRUNC),
            "create": node.vfs.create(ROOT_INO, b"new", 0o644, os.O_WRONLY, OP),
        }
        async with trio.open_nursery() as nursery:
            for name, call in calls.items():
                nursery.start_soon(note, name, call)
            await trio.testing.wait_all_tasks_blocked()
            assert opened == passing
            may_close.set()
        assert opened == set(calls)

    run(node, scenario)


@pytest.mark.parametrize("action", [unlink, truncate])
def test_memory_is_freed_if_no_thread_can_start(
    node: FetchNode, action: Action, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(node: FetchNode, ino: int) -> None:
        backing = node.arena.stat(ino)
        error = RuntimeError("can't start new thread")
        with mock.patch.object(trio.to_thread, "run_sync", side_effect=error):
            await action(node, ino)
        assert used_bytes(node, backing) < LARGE_BYTES

    monkeypatch.setattr(reclaimer, "THREAD_WAIT_S", 0.01)
    run(node, scenario)
