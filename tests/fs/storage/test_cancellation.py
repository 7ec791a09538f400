"""A read of a real store ends soon after its task is cancelled."""

import pytest
import trio

from fs.storage.cancellation import STEP_BYTES, reads_in_steps
from fs.threads import run_in_thread


@pytest.mark.parametrize(
    "store",
    ["directory", pytest.param("s3", marks=[pytest.mark.services, pytest.mark.long])],
    indirect=True,
)
def test_only_a_cancelled_read_in_steps_ends_early(store):
    data = bytes(range(1, 4)) * STEP_BYTES
    store.put("f", data, {})

    async def read(*, in_steps, is_cancelled):
        def call():
            if is_cancelled:
                trio.from_thread.run_sync(scope.cancel)
            store.read_into("f", 0, memoryview(buffer), None)

        buffer = bytearray(len(data))
        reads_in_steps.set(in_steps)
        with trio.CancelScope() as scope:
            await run_in_thread(call)
        return buffer

    async def test():
        assert not any(await read(in_steps=True, is_cancelled=True))
        assert await read(in_steps=True, is_cancelled=False) == data
        assert await read(in_steps=False, is_cancelled=True) == data

    trio.run(test)
