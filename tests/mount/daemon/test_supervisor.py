"""The supervisor at moments that a real worker passes too quickly."""

from __future__ import annotations

from fs.fuse.syscalls import seqpacket_pair
from mount.daemon.worker_process import Worker


def test_last_message_of_a_dead_worker_is_received():
    ours, theirs = seqpacket_pair()
    worker = Worker(ours, None)
    worker.send({"type": "serve"})  # never read
    theirs.send(b'{"type": "failed", "error": "why"}')
    theirs.close()
    assert worker.receive() == [{"type": "failed", "error": "why"}]
    assert worker.receive() is None
    worker.close()
