"""Workers and their threads inside one event loop.

A thread is a greenlet. It blocks by calling `block_on`, and other tasks run meanwhile. So blocking code, such as the
clients of etcd and of other nodes, runs unchanged.
"""

import contextvars
from collections.abc import Awaitable, Callable
from typing import Any

import greenlet
import outcome
import trio

current: contextvars.ContextVar[Worker] = contextvars.ContextVar("worker")


class Killed(Exception):
    """The worker has ended during a call."""


class Worker:
    """The tasks of one process on *host*. They can be frozen and killed together."""

    def __init__(self, host: Any) -> None:
        self.host = host
        self.is_alive = True
        self.frozen: list[trio.lowlevel.Task] | None = None  # the tasks that wait for the thaw
        self.ended = trio.Event()
        self._nursery: trio.Nursery

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        current.set(self)
        self._context = contextvars.copy_context()
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                await trio.sleep_forever()
        finally:
            self.is_alive = False
            self.ended.set()

    @property
    def nursery(self) -> trio.Nursery:
        return self._nursery

    async def call(self, function: Callable[..., Awaitable[Any]], *args: Any) -> Any:
        """Runs a coroutine in this worker. It goes on if the caller is cancelled. Raises Killed."""
        done, results = trio.Event(), []

        async def run() -> None:
            try:
                results.append(outcome.Value(await function(*args)))
            except Exception as error:
                results.append(outcome.Error(error))
            finally:
                done.set()

        if self.is_alive:
            context = contextvars.copy_context() if current.get(None) is self else self._context
            context.run(self._nursery.start_soon, run)
            await done.wait()
        if not results:
            await trio.lowlevel.checkpoint()
            raise Killed(f"the worker of {self.host.name} has ended")
        return results[0].unwrap()

    def freeze(self) -> None:
        """Stops all tasks, as SIGSTOP does."""
        self.frozen = self.frozen or []

    def thaw(self) -> None:
        tasks, self.frozen = self.frozen or [], None
        _ready_tasks().extend(tasks)

    def kill(self) -> None:
        self.is_alive = False
        self.thaw()
        self._nursery.cancel_scope.cancel()


class Freezer(trio.abc.Instrument):
    """Keeps the tasks of frozen workers from running."""

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        worker = task.context.get(current)
        if worker is not None and worker.frozen is not None:
            worker.frozen.append(_ready_tasks().pop())


def _ready_tasks() -> Any:
    return trio._core._run.GLOBAL_RUN_CONTEXT.runner.runq


class _Thread(greenlet.greenlet):
    """Switching to it returns the next coroutine that it blocks on or, when it is dead, its outcome."""


def block_on(function: Callable[..., Awaitable[Any]], *args: Any, **ignored: Any) -> Any:
    """Blocks the current thread until a coroutine has returned. Replaces trio.run and trio.from_thread.run."""
    thread = greenlet.getcurrent()
    assert isinstance(thread, _Thread), "a blocking call in the event loop"
    return thread.parent.switch(function, args).unwrap()


async def run_sync(
    function: Callable[..., Any],
    *args: Any,
    limiter: trio.CapacityLimiter | None = None,
    abandon_on_cancel: bool = False,
) -> Any:
    """Replaces trio.to_thread.run_sync."""
    thread = _Thread(lambda: outcome.capture(function, *args))
    thread.gr_context = contextvars.copy_context()

    def release() -> None:
        if limiter is not None:
            limiter.release_on_behalf_of(thread)

    async def finish(step: Any) -> Any:
        try:
            while not thread.dead:
                step = thread.switch(await outcome.acapture(step[0], *step[1]))
            return step.unwrap()
        finally:
            release()

    if limiter is None:
        await trio.lowlevel.checkpoint()
    else:
        await limiter.acquire_on_behalf_of(thread)
    step = thread.switch()
    if thread.dead:
        release()
        return step.unwrap()
    try:
        with trio.CancelScope(shield=not abandon_on_cancel):
            return await current.get().call(finish, step)
    except Killed:
        await trio.sleep_forever()  # the caller is cancelled too
