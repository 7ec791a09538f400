"""When movers start and end."""

import contextlib
import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from fs.storage.movers import pool as pool_module
from fs.storage.movers.buffers import is_movable, map_view, new_buffer, place_of
from fs.storage.movers.pool import MoverKind, MoverPool
from tests.fs.storage.movers.lib import pool_of, start_mover
from tests.support.harness import REPO_ROOT, kill_pid
from tests.support.waiting import wait_until


@pytest.fixture
def kind() -> MoverKind:
    return MoverKind("tests.fs.storage.movers.idle_program", b"setup", start_bytes=100)


def wait_for_exit(pid: int) -> None:
    wait_until(lambda: not os.path.exists(f"/proc/{pid}"), "the mover is collected")


def test_little_work_starts_no_mover(kind: MoverKind) -> None:
    with pool_of(kind) as pool:
        pool.count(99)
        assert not pool._movers and pool.open_channel() is None
        pool.count(1)
        wait_until(pool.pids, "a mover")


@pytest.mark.parametrize(("bytes_s", "starts"), [(10, False), (20, True)])
def test_only_fast_transfers_start_a_mover(
    kind: MoverKind, monkeypatch: pytest.MonkeyPatch, bytes_s: int, starts: bool
) -> None:
    now_s = 0
    monkeypatch.setattr(pool_module, "time", SimpleNamespace(monotonic=lambda: now_s))
    with pool_of(kind._replace(easy_bytes_s=10)) as pool:
        while (now_s := now_s + 1) < 12:
            pool.count(bytes_s)
        assert wait_until(pool.pids, "a mover") if starts else not pool._movers


def test_pool_grows_only_while_all_are_busy(kind: MoverKind) -> None:
    with pool_of(kind, limit=2) as pool, contextlib.ExitStack() as stack:
        start_mover(pool)
        first = [stack.enter_context(contextlib.closing(pool.open_channel())) for _ in range(2)]
        pool.count(1000)
        assert len(pool._movers) == 1
        stack.enter_context(first[0].working())
        start_mover(pool)
        second = stack.enter_context(contextlib.closing(pool.open_channel()))
        assert second._mover is not first[0]._mover
        stack.enter_context(second.working())
        pool.count(1000)
        assert len(pool._movers) == 2


def test_idle_mover_ends_and_a_busy_one_stays(
    kind: MoverKind, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_module, "PING_S", 0.05)
    with pool_of(kind, limit=2) as pool:
        busy = start_mover(pool)
        with contextlib.closing(pool.open_channel()) as channel, channel.working():
            idle = start_mover(pool)
            monkeypatch.setattr(pool_module, "IDLE_S", 0.0)
            wait_for_exit(idle)
            assert pool.pids() == [busy]
        wait_for_exit(busy)


def test_mover_ends_with_its_worker(kind: MoverKind) -> None:
    program = f"""
from tests.fs.storage.movers.lib import MoverKind, MoverPool, start_mover
print(start_mover(MoverPool({kind!r})), flush=True)
input()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], cwd=REPO_ROOT, **pipes) as worker:
        pid = int(worker.stdout.readline())
        worker.kill()
    wait_for_exit(pid)


def test_hanging_mover_is_replaced(kind: MoverKind, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool_module, "RETRY_S", 0.0)
    monkeypatch.setattr(pool_module, "IDLE_S", 600.0)
    with pool_of(kind) as pool:
        pid = start_mover(pool)
        with monkeypatch.context() as impatient:
            impatient.setattr(pool_module, "HANG_S", 0.1)
            kill_pid(pid, signal.SIGSTOP)
            wait_for_exit(pid)
        assert start_mover(pool) != pid


def test_mover_of_another_version_is_reported_and_not_used(
    kind: MoverKind, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pool_module, "PROTOCOL", 0)
    monkeypatch.setattr(pool_module, "RETRY_S", 600.0)
    pool = MoverPool(kind)
    pool.count(100)
    wait_until(lambda: not pool._movers, "the mover has failed")
    assert "another version of ckptfs is installed" in caplog.text
    pool.count(100)
    assert not pool._movers


def test_view_of_a_buffer_can_be_mapped_again() -> None:
    buffer = new_buffer(2 << 20)
    view = memoryview(buffer)[5000:]
    map_view(*place_of(view), 1 << 20)[:] = b"x" * (1 << 20)
    assert buffer[:] == bytes(5000) + b"x" * (1 << 20) + bytes((1 << 20) - 5000)
    assert is_movable(view) and not is_movable(view[:100])
    assert not is_movable(memoryview(bytearray(2 << 20)))
