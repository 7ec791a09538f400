"""Readers on real mounts follow a file that another node appends to."""

import contextlib
import os
import subprocess

import pytest

from tests.cluster.replication.test_copies import MIB, cluster_of, members_of, wait_replicated
from tests.cluster.replication.test_logs import append
from tests.support.waiting import wait_until


class Followers(contextlib.ExitStack):
    """Descriptors that only read on, as those of TensorBoard do, and processes of tail."""

    def __init__(self, tmp_path):
        super().__init__()
        self._tmp_path, self._seen, self._outputs = tmp_path, {}, []

    def open(self, path):
        file = self.enter_context(open(path, "rb", 0))  # noqa: SIM115
        self._seen[file] = b""

    def tail(self, path, option):
        self._outputs.append(output := self._tmp_path / f"tail{len(self._outputs)}")
        with output.open("wb") as file:
            command = ["tail", option, "-c", "+1", "-s", "0.1", path]
            self.callback(self.enter_context(subprocess.Popen(command, stdout=file)).kill)

    def wait_for(self, data):
        def have_all():
            for file in self._seen:
                while more := file.read(MIB):
                    self._seen[file] += more
            seen = [*self._seen.values(), *(output.read_bytes() for output in self._outputs)]
            assert all(map(data.startswith, seen))
            return set(seen) == {data}

        wait_until(have_all, "the appended bytes")


@pytest.mark.parametrize("lane", ["passthrough", pytest.param("plain", marks=pytest.mark.long)])
def test_readers_follow_a_log_of_another_node(nodes, lane, tmp_path):
    one, two = nodes.add("a", lane=lane), nodes.add("b", lane=lane)
    wait_until(lambda: len(members_of(one)) == 2, "all nodes")
    here, there, data = one.path / "train.log", two.path / "train.log", b"begin\n"
    with Followers(tmp_path) as followers:
        with open(here, "wb", 0) as log:
            log.write(data)
            os.fsync(log.fileno())
            followers.open(there)
            followers.open(here)
            followers.tail(there, "-f")
            followers.wait_for(data)
            log.write(more := os.urandom(5000))
            os.fsync(log.fileno())
            followers.wait_for(data := data + more)
        followers.tail(there, "-F")
        followers.wait_for(data)
        two.wait_new_worker(two.kill_worker())
        for path in (here, there):  # the writer moves
            for number in range(20):
                append(path, line := b"step %d\n" % number)
                data += line
            followers.wait_for(data)


@pytest.mark.long
@pytest.mark.parametrize("replicas", ["0", "1"])
def test_a_large_log_is_followed_by_its_new_bytes(nodes, replicas, tmp_path):
    nodes.options = "--replicas", replicas
    one, two = nodes.add("a"), nodes.add("b")
    wait_until(lambda: len(members_of(one)) == 2, "all nodes")
    here, there = one.path / "train.log", two.path / "train.log"
    here.write_bytes(data := os.urandom(16 * MIB - 3))  # the next line ends in another block
    wait_replicated(here, mount=one)
    with Followers(tmp_path) as followers:
        followers.open(there)
        followers.wait_for(data)
        sent_bytes = cluster_of(one)["peer_sent_bytes"]
        for line in (b"one\n", b"two\n"):
            append(here, line)
            followers.wait_for(data := data + line)
        assert cluster_of(one)["peer_sent_bytes"] - sent_bytes < 100
