"""The address that a node on the machine of etcd advertises. Each test has a network namespace of its own."""

import subprocess
import sys

import pytest

from mount.config.settings import ConfigError, Settings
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


def run_in(network, program, *arguments):
    return subprocess.check_output(
        ["unshare", "--net", "sh", "-c", SET_UP, "-", sys.executable, "-c", program, *arguments],
        input=f"link set lo up; {network}\n".replace("; ", "\n"), cwd=REPO_ROOT, text=True, timeout=DEADLINE_S,
    )  # fmt: skip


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
    output = run_in(network, NODE, etcd_listens)
    assert output.split() == [address.strip("[]"), "127.0.0.1", f"{address}:9470"]


LISTEN = """
import sys, types
from fs.errors import CkptfsError
from mount.forming.own_address import chosen_host
from mount.node.cluster.joining import _listen
for text in sys.argv[1:]:
    try:
        for_etcd = chosen_host(types.SimpleNamespace(listen=text))
        with _listen(text, [], None, loopback=False) as listening:
            assert listening.getsockname()[0] == for_etcd
            print(*listening.getsockname()[:2])
    except CkptfsError as error:
        print(error)
"""


def test_listen_takes_an_interface_or_a_subnet():
    network = (
        f"{TWO_NETWORKS}; route add default via 10.9.1.9; address add 10.9.3.1/24 dev two; "
        "address add fd00::1/64 dev two nodad; link add off type bridge; address add 10.9.4.1/24 dev off"
    )
    expected = {
        "two": "10.9.2.1 ",
        "two:9470": "10.9.2.1 9470",
        "lo": "127.0.0.1 ",
        "10.9.1.1": "10.9.1.1 ",
        "10.9.2.0/24": "10.9.2.1 ",
        "10.9.3.7/24:9470": "10.9.3.1 9470",
        "fd00::/64": "fd00::1 ",
        "[fd00::/64]:9470": "fd00::1 9470",
        "off": "listen: this machine has no connected address on off",
        "10.8.0.0/16": "listen: this machine has no connected address on 10.8.0.0/16",
        "10.9.2.0/33": "listen: '10.9.2.0/33' is not a subnet",
        "10.9.2.0/24:99999": "listen: '10.9.2.0/24:99999' is not an address",
    }
    lines = run_in(network, LISTEN, *expected).splitlines()
    for line, start in zip(lines, expected.values(), strict=True):
        assert line.startswith(start)


@pytest.mark.parametrize("text", ["10.9.2.0/33", "10.9.2/24:9470", "ib0/24", "[fd00::/129]"])
def test_a_malformed_subnet_is_a_fault_of_usage(text):
    with pytest.raises(ConfigError, match="is not a subnet"):
        Settings(listen=text)


RESTART = """
import os, sys
from mount.node.cluster.joining import _listen
kept = _listen(sys.argv[1], [], None, loopback=False)
assert not os.system(sys.argv[2])
print(_listen(sys.argv[1], [], kept, loopback=False) is kept)
"""


@pytest.mark.long
@pytest.mark.parametrize("listen", ["two", "10.9.2.0/24"])
@pytest.mark.parametrize("fault", ["link set two down", "address flush dev two", "link delete two"])
def test_a_new_worker_starts_while_its_network_is_down(listen, fault):
    assert run_in(TWO_NETWORKS, RESTART, listen, f"ip {fault}").strip() == "True"
