"""A watch keeps up with etcd although the event loop is busy."""

import trio

from replicator import etcd as etcd_module
from replicator.etcd import Etcd, Txn
from tests.support.waiting import DEADLINE_S

CHANGES = 40


class CountingEtcd(Etcd):
    """*read*: the changes that the thread of the watch has read."""

    read = 0

    def _changed(self, event):
        self.read += 1
        return super()._changed(event)


def watch_with_busy_listener(etcd, prefix, read_ahead):
    """Returns the values that each call gets, and how many changes were read when the first call ended."""
    client, calls, read = CountingEtcd(etcd.endpoints, prefix), [], []

    async def main():
        first = (await client.txn(Txn().put(b"k", b"0"))).revision

        async def on_change(kvs):
            calls.append([int(kv.value) for kv in kvs])
            if len(calls) == 1:
                for number in range(1, CHANGES):
                    await client.txn(Txn().put(b"k", b"%d" % number))
                while client.read < read_ahead:  # noqa: ASYNC110
                    await trio.sleep(0.01)
                read.append(client.read)
            if calls[-1][-1] == CHANGES - 1:
                scope.cancel()

        with trio.fail_after(DEADLINE_S), trio.CancelScope() as scope:
            await client.watch(b"k", b"l", first, on_change)

    trio.run(main)
    assert [value for call in calls for value in call] == list(range(CHANGES))
    return calls, read[0]


def test_changes_that_wait_arrive_together(etcd):
    calls, _ = watch_with_busy_listener(etcd, b"/together/", CHANGES)
    assert len(calls) <= 3


def test_a_watch_reads_only_a_limited_number_ahead(etcd, monkeypatch):
    monkeypatch.setattr(etcd_module, "READ_AHEAD_KEYS", 1)
    _, read = watch_with_busy_listener(etcd, b"/limited/", 2)
    assert read < CHANGES
