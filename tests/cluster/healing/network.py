"""The network of a site: a bridge with the store's address, and a link to each machine, which its first PID names."""

import subprocess
from collections.abc import Iterable

from tests.support.waiting import DEADLINE_S

HUB = "10.77.0.1"
SITE = "10.77.0.0/16"
NOBODY = "02:00:00:00:00:00"
PORTS = "9470-9473"  # of a node
SINK, SINK_TABLE = "sink", 77  # a bridge without ports, and the routing table that leads there


def address_of(number: int) -> str:
    return f"10.77.{1 + number // 250}.{1 + number % 250}"


def create() -> None:
    _ip(
        None,
        "link set lo up",
        f"link add hub address {_mac_of(HUB)} type bridge",
        f"addr add {HUB}/16 dev hub",
        "link set hub up",
    )


def plug(pid: int, address: str) -> None:
    _ip(
        None,
        f"link add v{pid} type veth peer name eth0 address {_mac_of(address)} netns {pid}",
        f"link set v{pid} master hub up",
    )
    _ip(
        pid,
        "link set lo up",
        f"addr add {address}/16 dev eth0",
        "link set eth0 up",
        f"link add {SINK} up arp off type bridge",
        f"route add default via {HUB}",
    )


def unplug(pids: Iterable[int]) -> None:
    _ip(None, *(f"link set v{pid} nomaster" for pid in pids))


def drop(pid: int | None, addresses: Iterable[str]) -> None:
    """Loses what a machine, or the store (None), sends to *addresses*. The sender gets no error."""
    entry = f"dev {_device(pid)} lladdr {NOBODY} nud permanent"
    _ip(pid, *(f"neigh replace {address} {entry}" for address in addresses))


def drop_connections(pid: int, *, incoming: bool) -> None:
    """Blocks the connections between nodes in one direction, as a firewall does. The other direction works."""
    port = "sport" if incoming else "dport"
    route = f"route replace default dev {SINK} table {SINK_TABLE}"
    _ip(pid, route, f"rule add iif lo to {SITE} ipproto tcp {port} {PORTS} table {SINK_TABLE}")


def drop_nothing(pid: int | None) -> None:
    _ip(pid, f"neigh flush dev {_device(pid)} nud permanent", f"rule flush table {SINK_TABLE}")


def _device(pid: int | None) -> str:
    return "hub" if pid is None else "eth0"


def _mac_of(address: str) -> str:
    """A machine with an old address is reachable at once, as in a cloud."""
    return "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))


def _ip(pid: int | None, *commands: str) -> None:
    enter = () if pid is None else ("nsenter", f"--net=/proc/{pid}/ns/net")
    script = "".join(f"{command}\n" for command in commands).encode()
    subprocess.run([*enter, "ip", "-batch", "-"], input=script, timeout=DEADLINE_S, check=True)
