"""Divides the event loop's time between requests for file contents and all other tasks.

A turn of the session lasts many milliseconds, and a step of a task that sends a replica a fraction of one. With one
step after each turn, a busy writer would almost stop replication.

Invariants:
- Other tasks get `OTHERS_SHARE` times the time that requests for contents took, but only while one of them can run.
- Unused time is not saved up. Time that a long step takes beyond the share makes the session's next turn longer.
"""

import trio

OTHERS_SHARE = 1.0  # with 0.5, sending fell to half of its idle speed
# Short turns keep the buffers of sockets filled. Shorter ones would spend much of the time on switching.
MAX_OWED_S = 0.004
MAX_OVERDRAFT_S = 0.01


class _StepCounter(trio.abc.Instrument):
    """Counts the steps of all tasks but the current one."""

    def __init__(self) -> None:
        self._own_task = trio.lowlevel.current_task()
        self.steps = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps += task is not self._own_task


class LoopShare:
    """The time that the session owes to other tasks."""

    def __init__(self) -> None:
        self._owed_s = 0.0

    def charge(self, used_s: float) -> None:
        """Records the duration of a request for file contents."""
        self._owed_s += used_s * OTHERS_SHARE

    @property
    def is_due(self) -> bool:
        """Whether the session should end its turn, and call `give_way`."""
        return self._owed_s >= MAX_OWED_S

    async def give_way(self) -> None:
        """Lets other tasks run until all of them wait, or until they have had their share."""
        end_s = trio.current_time() + self._owed_s
        others, idle_checkpoints = _StepCounter(), 0
        trio.lowlevel.add_instrument(others)
        try:
            # tasks run in any order, so only two checkpoints span a whole pass through the loop
            while idle_checkpoints < 2 and trio.current_time() < end_s:
                steps_before = others.steps
                await trio.lowlevel.checkpoint()
                idle_checkpoints = 0 if others.steps > steps_before else idle_checkpoints + 1
        finally:
            trio.lowlevel.remove_instrument(others)
        self._owed_s = max(-MAX_OVERDRAFT_S, min(0.0, end_s - trio.current_time()))
