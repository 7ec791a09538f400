"""A failed step frees its buffer at once, without a garbage collection."""

import contextlib
import gc
import weakref

import pytest
import trio

from fs.fair_limiter import FairLimiter
from fs.threads import for_each, run_in_thread
from replicator.writeback.transfer.stages import ObjectStep, run_stage


@pytest.mark.parametrize(
    "run",
    [
        lambda step: run_stage([ObjectStep("key", 0, False, (), step)], FairLimiter(1)),
        lambda step: for_each([None], step, 1),
    ],
    ids=["run_stage", "for_each"],
)
def test_a_failed_step_frees_its_buffer(run):
    buffers = []

    def read():
        buffer = memoryview(bytearray(10))
        buffers.append(weakref.ref(buffer))
        raise KeyError

    async def step(*_):
        await run_in_thread(read)

    async def main():
        with contextlib.suppress(KeyError):
            await run(step)
        await trio.lowlevel.checkpoint()
        assert [buffer() for buffer in buffers] == [None]

    gc.disable()
    try:
        trio.run(main)
    finally:
        gc.enable()
