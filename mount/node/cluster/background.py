"""Runs tasks that outlive the call which starts them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio


class BackgroundTasks:
    """A nursery for parts that are built before the event loop runs. `run` must be running."""

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the tasks until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def start_soon(self, task: Callable[..., Awaitable[object]], *args: object) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(task, *args)
