"""A slow store is not called silent, and a hung one takes no threads from other work."""

import io
import threading
from functools import partial
from types import SimpleNamespace

import trio

from fs.storage import request_metrics
from fs.threads import run_in_thread
from tests.support.waiting import DEADLINE_S


class Body(io.BytesIO):
    def __len__(self):
        return len(self.getvalue())


def test_store_that_takes_bytes_is_not_silent(monkeypatch):
    clock = SimpleNamespace(now_s=0, perf_counter=float, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(request_metrics, "time", clock)

    def put(key, body):
        silences_s = []
        for size in (1, 1, 0):
            body.read(size)
            clock.now_s += 20
            silences_s.append(store.silent_for_s())
        return silences_s

    store = request_metrics.MeteredStore(SimpleNamespace(put=put))
    assert store.put("a", Body(b"123")) == [0, 0, 20]


def test_hung_calls_leave_threads_for_other_work():
    answer = threading.Event()

    async def main():
        common = trio.to_thread.current_default_thread_limiter()
        async with trio.open_nursery() as nursery:
            for _ in range(2 * common.total_tokens):
                nursery.start_soon(partial(run_in_thread, answer.wait))
            while common.available_tokens:
                await trio.lowlevel.checkpoint()
            try:
                with trio.fail_after(DEADLINE_S):
                    return await run_in_thread(abs, -1)
            finally:
                answer.set()

    assert trio.run(main) == 1
