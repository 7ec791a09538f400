"""The address that a new node chooses. Each test has a network namespace and a sysfs of its own."""

import subprocess
import sys

import pytest

from tests.cluster.network.test_addresses import LINKS, ONE_NETWORK, SET_UP, TWO_NETWORKS
from tests.support.harness import REPO_ROOT
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.mount  # needs root

IPV6 = f"{LINKS}; address add fd00::1/64 dev one nodad"
DEFAULT = f"{TWO_NETWORKS}; route add default via 10.9.1.9"
NODE = """
import sys, types
from fs.storage.aliases import AliasedStore
from mount.forming.own_address import Address, choose
hop, contact = sys.argv[1:]
store = AliasedStore(types.SimpleNamespace(next_hop=lambda: (hop, 9000))) if hop else None
print(choose("", None, [Address(contact, 9470)] if contact else [], store).host)
"""


def bridge(name, port="name port type veth peer guest"):
    return (
        f"link add {name} type bridge; address add 172.17.0.1/16 dev {name}; link add {port}; "
        f"link set port master {name} up; link set {name} up"
    )


DOCKER, UNKNOWN = (f"{bridge(name)}; link set guest up" for name in ("docker0", "mine"))
WITH_UPLINK = bridge("br0", "link one name port type macvlan")
CASES = {
    "the store's network": (DEFAULT, "10.9.2.7", "", "10.9.2.1"),
    "the cluster's network first": (DEFAULT, "10.9.1.7", "10.9.2.7", "10.9.2.1"),
    "a store on loopback": (DEFAULT, "127.0.0.1", "", "10.9.1.1"),
    "a store on IPv6": (f"{DEFAULT}; address add fd00::1/64 dev two nodad", "fd00::7", "", "fd00::1"),
    "a store in a container": (f"{DOCKER}; {ONE_NETWORK}", "172.17.0.2", "", "10.9.1.1"),
    "a directory beside Docker": (f"{DOCKER}; {IPV6}", "", "", "fd00::1"),
    "a bridge of any name": (f"{UNKNOWN}; {IPV6}", "", "", "fd00::1"),
    "a contact behind a bridge": (f"{DOCKER}; {DEFAULT}", "10.9.2.7", "172.17.0.2", "10.9.2.1"),
    "only a bridge": (UNKNOWN, "172.17.0.2", "", "172.17.0.1"),
    "a bridge with an uplink": (f"{DEFAULT}; {WITH_UPLINK}", "172.17.0.2", "", "172.17.0.1"),
    "a bridge with the default route": (
        f"{TWO_NETWORKS}; {UNKNOWN}; route add default via 172.17.0.9", "", "", "172.17.0.1",
    ),
    "a default route for IPv6": (
        f"{IPV6}; address add 10.9.2.1/24 dev two; route add ::/0 via fd00::9", "", "", "fd00::1",
    ),
    "link-local egress": (
        f"{IPV6}; address add 169.254.172.2/22 dev two; route add default via 169.254.172.1",
        "10.1.1.1", "", "fd00::1",
    ),
}  # fmt: skip
QUICK = "the store's network", "a store on loopback", "a directory beside Docker"


@pytest.mark.parametrize(
    "case",
    [name if name in QUICK else pytest.param(name, marks=pytest.mark.long) for name in CASES],
)
def test_a_node_chooses_an_address_that_others_reach(case):
    network, hop, contact, address = CASES[case]
    script = f"mount -t sysfs sysfs /sys && {SET_UP}"
    output = subprocess.check_output(
        ["unshare", "--net", "--mount", "sh", "-c", script, "-", sys.executable, "-c", NODE, hop, contact],
        input=f"link set lo up; {network}\n".replace("; ", "\n"), cwd=REPO_ROOT, text=True, timeout=DEADLINE_S,
    )  # fmt: skip
    assert output.strip() == address
