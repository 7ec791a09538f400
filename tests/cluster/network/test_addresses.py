"""The address that a node on the machine of etcd advertises. Each test has a network namespace of its own."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.harness import REPO_ROOT
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.mount  # needs root

LINKS = "link add one type veth peer two; link set one up; link set two up"
ONE_NETWORK = f"{LINKS}; address add 10.9.1.1/24 dev one"
TWO_NETWORKS = f"{ONE_NETWORK}; address add 10.9.2.1/24 dev two"
NODE = """
import socket, sys
from mount.system.addresses import advertised_address, own_address
etcd = sys.argv[1] and socket.create_server((sys.argv[1], 2379))
endpoints = [("127.0.1.1", 2379)]
print(own_address(endpoints), own_address(endpoints, one_machine=True))
print(advertised_address(socket.create_server(("0.0.0.0", 9470)), endpoints))
"""
# the kernel reports the carrier of a new link a moment later
SET_UP = 'ip -batch - && until ! ip -brief link | grep @ | grep -qv " UP "; do sleep 0.05; done && exec "$@"'


@pytest.mark.parametrize(
    ("network", "etcd_listens", "address"),
    [
        (ONE_NETWORK, "0.0.0.0", "10.9.1.1"),
        (ONE_NETWORK, "", "10.9.1.1"),
        (ONE_NETWORK, "127.0.1.1", "127.0.0.1"),
        (f"{TWO_NETWORKS}; route add default via 10.9.1.9", "0.0.0.0", "10.9.1.1"),
        (f"{TWO_NETWORKS}; route add default via 10.9.2.9", "0.0.0.0", "10.9.2.1"),
        (f"{TWO_NETWORKS}; route add default via 10.9.2.9", "10.9.1.1", "10.9.1.1"),
        (f"{LINKS}; address add fd00::1/64 dev one nodad", "", "[fd00::1]"),
        (LINKS, "0.0.0.0", "127.0.0.1"),
    ],
)
def test_node_beside_etcd_advertises_a_reachable_address(network, etcd_listens, address):
    output = subprocess.check_output(
        ["unshare", "--net", "sh", "-c", SET_UP, "-", sys.executable, "-c", NODE, etcd_listens],
        input=f"link set lo up; {network}\n".replace("; ", "\n"), cwd=REPO_ROOT, text=True, timeout=DEADLINE_S,
    )  # fmt: skip
    assert output.split() == [address.strip("[]"), "127.0.0.1", f"{address}:9470"]
