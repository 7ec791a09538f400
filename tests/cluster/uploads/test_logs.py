"""Uploads of a large log that keeps growing, written on the publishing node and on another one."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

from tests.cluster.replication.test_copies import MIB, cluster_of
from tests.support.waiting import DEADLINE, wait_until


def keep_logging(path, stop):
    with open(path, "ab", 0) as log:
        log.write(os.urandom(40 * MIB))
        while not stop.is_set():
            os.fsync(log.fileno())
            log.write(b"line\n")
            stop.wait(0.03)


def test_growing_log_is_uploaded_with_pauses(nodes, store):
    nodes.settings = '[[rules]]\npath = "**"\npersist = "every 30m"\n'
    nodes.options = "--durable", f"file://{store}"
    publisher = nodes.add("a")
    wait_until(lambda: cluster_of(publisher)["is_publishing_node"], "the election")
    for mount, name in ((publisher, "a.log"), (nodes.add("b"), "b.log")):
        path, stop = mount.path / name, threading.Event()

        def is_paused(mount=mount):
            return "it is a log" in mount.cli("unsaved", str(mount.path), check=False).stdout

        with ThreadPoolExecutor() as pool:
            logger = pool.submit(keep_logging, path, stop)
            try:
                wait_until((store / name).exists, "the first upload")
            finally:
                stop.set()
        logger.result()
        wait_until(is_paused, "the pause")
        assert path.read_bytes().startswith((store / name).read_bytes())
        with open(store / name, "rb") as followed:
            mount.cli("wait", str(path), "--timeout", DEADLINE)
            assert path.read_bytes() == followed.read() == (store / name).read_bytes()
