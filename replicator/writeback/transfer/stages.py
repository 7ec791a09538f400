"""Runs the steps of a round side by side, in stages.

Invariants:
- A stage begins when the one before it has ended. So a pointer or a marker appears after the files before it in the
  plan, and disappears before them.
- A marker is a known one, or the small file that was closed last in its directory. Tiny files may be markers too, so
  they appear after the larger files of their depth.
- No stage has two pointers, two markers of one directory, or two steps with the same inode.
- After an error no further step begins. Running steps are finished, so that their results are recorded.
"""

import itertools
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import NamedTuple

import trio

from fs.checkpoints.completeness import is_final_marker
from fs.checkpoints.kinds import NOTE_BYTES
from fs.fair_limiter import FairLimiter
from fs.threads import raise_first

MAX_STEPS = 1000  # of a stage


class ObjectStep(NamedTuple):
    """Creates or deletes the object of a key. *inos*: the inodes of its old and its new contents."""

    key: str
    size: int
    is_pointer: bool
    inos: tuple[int, ...]
    run: Callable[[], Awaitable[None]]


Stage = list[ObjectStep]


def in_stages(steps: Sequence[ObjectStep], large_bytes: int) -> list[Stage]:
    """Divides *steps*, which are in the order in which objects appear (replicator.writeback.planning.plan). Pure."""

    def rank(step: ObjectStep) -> tuple[bool, bool, int]:
        return step.is_pointer, step.size > large_bytes, step.key.rstrip("/").count("/")

    stages: list[Stage] = []
    for (is_pointer, is_large, _), alike in itertools.groupby(steps, rank):
        if is_pointer:
            stages += ([step] for step in alike)
        elif is_large:
            stages += _divide(list(alike), by_directory=False)
        else:
            data, tiny, markers = _by_kind(list(alike))
            stages += _divide(data, by_directory=False)
            stages += _divide(tiny, by_directory=False)
            stages += _divide(markers[:-1], by_directory=True)
            stages += _divide(markers[-1:], by_directory=True)  # it may stand for all directories
    return stages


def with_directories(stages: list[Stage], directories: list[ObjectStep]) -> list[Stage]:
    """Adds steps that need no order to the last stage before the pointers, as far as it has room. Pure."""
    at = sum(not stage[0].is_pointer for stage in stages)
    *before, last = stages[:at] or [[]]
    return [*before, *_divide([*last, *directories], by_directory=False), *stages[at:]]


def _by_kind(steps: list[ObjectStep]) -> tuple[Stage, Stage, Stage]:
    last = {_directory(step): step.key for step in steps}
    data: Stage = []
    tiny: Stage = []
    markers: Stage = []
    for step in steps:
        directory, _, name = step.key.rpartition("/")
        if name and (last[directory] == step.key or is_final_marker(name)):
            markers.append(step)
        else:
            (tiny if step.size < NOTE_BYTES else data).append(step)
    return data, tiny, markers


def _directory(step: ObjectStep) -> str:
    return step.key.rpartition("/")[0]


def _divide(steps: list[ObjectStep], *, by_directory: bool) -> Iterator[Stage]:
    stage: Stage = []
    taken: set[int | str] = set()
    for step in steps:
        needed: set[int | str] = {*step.inos, _directory(step) if by_directory else step.key}
        if len(stage) == MAX_STEPS or not taken.isdisjoint(needed):
            yield stage
            stage, taken = [], set()
        stage.append(step)
        taken |= needed
    if stage:
        yield stage


def in_batches(stages: Sequence[Stage]) -> Iterator[list[Stage]]:
    """Yields consecutive stages that together have at most `MAX_STEPS` steps."""
    batch: list[Stage] = []
    count = 0
    for stage in stages:
        if count + len(stage) > MAX_STEPS:
            yield batch
            batch, count = [], 0
        batch.append(stage)
        count += len(stage)
    if batch:
        yield batch


async def run_stage(stage: Stage, extra: FairLimiter) -> None:
    """Runs one step at a time, and one more for each free slot of *extra*. Raises the first error.

    All rounds share *extra*, which bounds their buffers. No round waits for it, so one that hangs stops no other.
    """
    waiting = deque(stage)
    errors: list[Exception] = []

    async def run_next() -> None:
        step = waiting.popleft()
        while len(waiting) > len(nursery.child_tasks) and extra.try_acquire(slot := object()):
            nursery.start_soon(assist, slot)
        try:
            await step.run()
        except Exception as error:
            errors.append(error)
            waiting.clear()

    async def assist(slot: object) -> None:
        has_slot = True
        while has_slot:
            try:
                if waiting:
                    await run_next()
            finally:
                extra.release_on_behalf_of(slot)
            has_slot = bool(waiting) and extra.try_acquire(slot)  # it may be another round's turn

    async with trio.open_nursery() as nursery:
        while waiting:
            await run_next()
    raise_first(errors)
