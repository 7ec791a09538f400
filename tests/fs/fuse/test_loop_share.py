"""Writes that arrive without a pause leave time for other tasks, on a simulated clock."""

import os
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
import trio.testing

from fs.fuse import protocol
from fs.fuse import session as session_module
from fs.fuse.loop_share import OTHERS_SHARE
from fs.fuse.session import Session

REQUEST_BYTES, WRITES = 64, 640
WRITE_S = 0.001


def serve_writes(monkeypatch: pytest.MonkeyPatch, wanted_steps: int, step_s: float) -> int:
    """Serves WRITES requests beside a task that has *wanted_steps* to do. Returns how many it did meanwhile."""
    clock, done = trio.testing.MockClock(), SimpleNamespace(writes=0, steps=0)
    monkeypatch.setattr(session_module, "time", SimpleNamespace(monotonic=clock.current_time))
    device_fd, kernel_fd = os.pipe2(os.O_NONBLOCK)
    for unique in range(1, WRITES + 1):
        header = protocol.REQUEST_HEADER.pack(REQUEST_BYTES, protocol.WRITE, unique, 2)
        os.write(kernel_fd, header.ljust(REQUEST_BYTES, b"\0"))
    table = mock.Mock(request=memoryview(bytearray(REQUEST_BYTES)), has_unanswered=lambda: False)
    session = Session(
        device_fd,
        table,
        mock.Mock(),
        SimpleNamespace(requests={}),
        passthrough=False,
        cancel_open=lambda fh: None,
        suspended=mock.Mock(),
        cache=None,
        nodes=None,
    )

    async def main() -> None:
        def write(opcode: int, unique: int, request: memoryview, *, resent: bool) -> None:
            clock.jump(WRITE_S)
            done.writes += 1
            if done.writes == WRITES:
                nursery.cancel_scope.cancel()

        monkeypatch.setattr(session, "_serve", write)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.wait_readable)
            while done.steps < wanted_steps:
                clock.jump(step_s)
                done.steps += 1
                await trio.lowlevel.checkpoint()

    try:
        trio.run(main, clock=clock)
    finally:
        for fd in (device_fd, kernel_fd):
            os.close(fd)
        session.ours.close()
        session.theirs.close()
    assert done.writes == WRITES
    return done.steps


@pytest.mark.parametrize("step_s", [0.0001, 0.004])
def test_busy_task_gets_its_share_beside_writes(
    monkeypatch: pytest.MonkeyPatch, step_s: float
) -> None:
    share = serve_writes(monkeypatch, 10**6, step_s) * step_s / (WRITES * WRITE_S)
    assert share == pytest.approx(OTHERS_SHARE, rel=0.2)


def test_writes_do_not_wait_if_no_task_has_work(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock stands still after the last step, so a wait for it would never end."""
    assert serve_writes(monkeypatch, 5, 0.0001) == 5
