"""Starts the real parts of the simulated cluster: etcd and the elected node."""

import contextlib
import os
import resource
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from tests.benchmarks.thousand_nodes.nodes import LEASE_S, SimulatedCluster
from tests.benchmarks.thousand_nodes.store import CountingStore
from tests.cluster.conftest import NodeMaker
from tests.support.harness import Mount
from tests.support.services.etcd import EtcdCluster
from tests.support.waiting import wait_until

DESCRIPTORS_PER_NODE = 18
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "unchecked",
    "AWS_SECRET_ACCESS_KEY": "unchecked",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
}


def cpu_s(pid: int) -> float:
    """Returns the CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def running_cluster(
    nodes: int, store: CountingStore | None = None, names: str = "a", rules: str = ""
) -> Iterator[tuple[*tuple[Mount, ...], SimulatedCluster]]:
    """Yields the real nodes *names*, the elected one first, and a cluster with room for *nodes*.

    Without *store*, it uploads to a directory.
    """
    limit = max(DESCRIPTORS_PER_NODE * nodes + 1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    with contextlib.ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory("", "cfs-", "/dev/shm")))
        etcd = stack.enter_context(contextlib.closing(EtcdCluster(scratch / "etcd")))
        stack.enter_context(mock.patch.dict(os.environ, CREDENTIALS))
        (scratch / "store").mkdir()
        maker = NodeMaker(etcd)
        maker.settings = f"lease_s = {LEASE_S}\n{rules}"
        if store is not None:
            maker.settings += f'[s3]\nendpoint_url = "{store.url}"\n'
        for name in names:
            real = maker.add(
                name, "--durable", "s3://bucket" if store else f"file://{scratch}/store"
            )
            stack.callback(real.close)
            stack.callback(real.kill_supervisor)
            wait_until(
                lambda: maker.mounts[0].status()["durable"]["publishing_node"], "the election"
            )
        yield (
            *maker.mounts,
            SimulatedCluster(etcd.members[0], maker.url.rpartition("/")[2], scratch, store),
        )
