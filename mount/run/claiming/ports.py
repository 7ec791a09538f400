"""Tries whether the nodes of a step can reach each other's ports, before any of them mounts.

Invariant: the kernel answers a connection, so a busy or suspended process does not look like a firewall.
"""

import contextlib
import math
import socket
import threading
from collections.abc import Iterator, Mapping

from fs.safety_times import DEAD_AFTER_S
from mount.config.settings import Settings
from mount.forming import own_address
from mount.forming.state.state_dir import PORT_COUNT, Address
from mount.run.node.processes import pause_start
from replicator.cluster.probes import AT_ONCE, SILENCE_S, Knock, knock_all


@contextlib.contextmanager
def listening(settings: Settings, contact: str) -> Iterator[str]:
    """Opens ports as a mount would. Yields their address. *contact*: that of the first node. Raises CkptfsError."""
    with contextlib.ExitStack() as stack:
        contacts = [_parse(contact)] if contact else []
        host = own_address.chosen_host(settings)
        chosen = own_address.choose(host, settings.port or 0, contacts)
        for offset in range(PORT_COUNT):
            listener = stack.enter_context(own_address.listen(chosen, offset))
            listener.listen(socket.SOMAXCONN)
            thread = threading.Thread(target=_accept_all, args=[listener], daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(listener.shutdown, socket.SHUT_RDWR)
        yield str(chosen)


def _accept_all(listener: socket.socket) -> None:
    """A job can have more nodes than the backlog has room for."""
    with contextlib.suppress(OSError):
        while True:
            listener.accept()[0].close()


def _parse(address: str) -> Address:
    host, _, port = address.rpartition(":")
    return Address(host.strip("[]"), int(port))


def why_unreachable(settings: Settings, addresses: Mapping[str, str]) -> str:
    """Returns cause and remedy if a port of some nodes takes no connection, or "". Raises JobError after a signal."""
    nodes = {
        str(Address(host, port + offset)): node
        for node in sorted(filter(addresses.get, addresses))
        for host, port in [_parse(addresses[node])]
        for offset in range(PORT_COUNT)
    }
    ports = list(nodes)
    for start in range(0, len(ports), AT_ONCE):
        if blocked := _blocked(ports[start : start + AT_ONCE]):
            low = settings.port or own_address.FREE_PORTS[0]
            high = (settings.port or own_address.FREE_PORTS[-1]) + PORT_COUNT - 1
            return (
                f"node {nodes[blocked[0]]} is unreachable at {blocked[0]}; ask the administrator to open the TCP ports "
                f"{low}-{high} between the nodes, or choose others with --port, or another network with --listen"
            )
    return ""


def _blocked(ports: list[str]) -> list[str]:
    # attempts, not seconds: this process may be suspended
    for _ in range(math.ceil(DEAD_AFTER_S / SILENCE_S)):
        knocks = knock_all({port: port for port in ports}, SILENCE_S)
        if not (ports := [port for port in ports if knocks[port] is not Knock.ANSWERED]):
            break
        pause_start(0 if Knock.SILENT in knocks.values() else SILENCE_S / 4)
    return ports
