"""Chooses the address at which other nodes reach this machine. Sends no packets, except to resolve names.

Invariants:
- The address is on loopback only if other machines cannot reach etcd either.
- It is link-local, or on a bridge for this machine's containers, only if there is no other, and a peer is behind it.
"""

import array
import contextlib
import fcntl
import os
import re
import socket
import struct
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path

from fs.errors import CkptfsError

_SIOCGIFCONF, _SIOCGIFFLAGS = 0x8912, 0x8913
_IFREQ = struct.Struct("16s4x4s16x")  # a name and an IPv4 address
_MAX_ADDRESSES, _MAX_LISTED = 1 << 16, 12
_IFF_LOOPBACK, _IFF_RUNNING = 0x8, 0x40
_TCP_LISTEN, _GLOBAL_SCOPE = "0A", "00"
_IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC = 72, 2
_SYSFS = Path("/sys/class/net")
_GUEST_NETWORK = re.compile(
    r"docker|br-[0-9a-f]{12}|podman|cni|(vir|lxc|lxd|incus)br|flannel|cilium|kube-|tunl|vboxnet|vmnet"
)


def own_address(endpoints: Sequence[tuple[str, int]], *, one_machine: bool = False) -> str:
    """Returns the local address of connections to *endpoints*; beside etcd, that of a network interface.

    *one_machine*: all nodes are on this machine.
    """
    local = None
    for source in _source_addresses(endpoints):
        name = next((name for name, address in _addresses() if address == source), "")
        if one_machine or not _is_local(name, source):
            return source
        local = local or source
    if local is not None and ip_address(local).is_loopback:
        listeners = list(_listeners({port for _, port in endpoints}))
        public = [address for address in listeners if not address.is_loopback]
        if listeners and not public:
            return local
        if public and not public[0].is_unspecified:
            return str(public[0])
    return next(_interface_addresses(), local or os.uname().nodename)


def advertised_address(listening: socket.socket, endpoints: Sequence[tuple[str, int]]) -> str:
    """Returns HOST:PORT for other nodes. They cannot connect to 0.0.0.0, so `own_address` replaces it."""
    host, port = listening.getsockname()[:2]
    if ip_address(host).is_unspecified:
        host = own_address(endpoints)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def address_in(network: str) -> str:
    """Returns this machine's address on an interface or in a subnet, and any other text unchanged.

    Raises CkptfsError if it has none there.
    """
    if "/" not in network and network not in dict(socket.if_nameindex()).values():
        return network
    connected = [(name, address) for name, address in _addresses() if _flags(name) & _IFF_RUNNING]
    subnet = ip_network(network, strict=False) if "/" in network else None
    for name, address in connected:
        if name == network or (subnet is not None and ip_address(address) in subnet):
            return address
    choices = ", ".join(f"{name} ({address})" for name, address in connected[:_MAX_LISTED])
    raise CkptfsError(
        f"listen: this machine has no connected address on {network}; start that network, or choose from: {choices}"
    )


def _source_addresses(endpoints: Sequence[tuple[str, int]]) -> Iterator[str]:
    for host, port in endpoints:
        with contextlib.suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                if family == socket.AF_INET6:  # a temporary address would expire within days
                    probe.setsockopt(
                        socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC
                    )
                probe.connect(address)
                yield probe.getsockname()[0]


def _listeners(ports: set[int]) -> Iterator[IPv4Address | IPv6Address]:
    """Yields the local addresses on which a process listens at one of *ports*."""
    for _, local, _, state, *_ in (*_table("tcp"), *_table("tcp6")):
        host, _, port = local.partition(":")
        if state == _TCP_LISTEN and int(port, 16) in ports:
            words = [int(host[at : at + 8], 16) for at in range(0, len(host), 8)]
            yield ip_address(struct.pack(f"={len(words)}I", *words))


def _interface_addresses() -> Iterator[str]:
    """Yields the addresses of connected interfaces: those of a default route first, and IPv4 before IPv6."""
    metrics = _default_routes()
    for name, address in sorted(_addresses(), key=lambda each: metrics.get(each[0], 1 << 33)):
        is_connected = _flags(name) & (_IFF_RUNNING | _IFF_LOOPBACK) == _IFF_RUNNING
        if (":" in address or is_connected) and not _is_local(name, address):
            yield address


def _default_routes() -> dict[str, int]:
    """Returns the metric of each interface with a default route. Those for IPv6 are above all for IPv4."""
    ipv6 = (row for row in _table("ipv6_route") if row[1] == "00" and row[9] != "lo")
    metrics = {row[9]: (1 << 32) + int(row[5], 16) for row in ipv6}
    return metrics | {row[0]: int(row[6]) for row in _table("route") if row[7] == "00000000"}


def _is_local(interface: str, address: str) -> bool:
    """Returns whether only this machine, its containers and its virtual machines reach an address."""
    if ip_address(address).is_loopback or ip_address(address).is_link_local:
        return True
    # The uplink of a bridge is a port with a device, or one on top of other interfaces, such as a bond or a VLAN.
    ports = [_SYSFS / port.name for port in (_SYSFS / interface).glob("brif/*")]
    has_uplink = any(any(port.glob(link)) for port in ports for link in ("device", "lower_*"))
    is_virtual = _GUEST_NETWORK.match(interface) or os.path.isdir(_SYSFS / interface / "bridge")
    return bool(is_virtual) and not has_uplink and interface not in _default_routes()


def _addresses() -> Iterator[tuple[str, str]]:
    """Yields interface and address for each IPv4 address, and then for each global IPv6 address."""
    entries = array.array("B", bytes(_IFREQ.size * _MAX_ADDRESSES))
    request = struct.pack("iP", len(entries), entries.buffer_info()[0])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        size_bytes, _ = struct.unpack("iP", fcntl.ioctl(probe, _SIOCGIFCONF, request))
    for label, packed in _IFREQ.iter_unpack(entries[:size_bytes]):
        yield os.fsdecode(label.partition(b"\0")[0]).partition(":")[0], socket.inet_ntoa(packed)
    for address, _, _, scope, _, name in _table("if_inet6"):
        if scope == _GLOBAL_SCOPE:
            yield name, str(IPv6Address(bytes.fromhex(address)))


def _flags(interface: str) -> int:
    """Returns the flags of an interface; 0 if it was removed."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        answer = fcntl.ioctl(probe, _SIOCGIFFLAGS, struct.pack("40s", os.fsencode(interface)))
        return int(struct.unpack_from("H", answer, 16)[0])
    return 0


def _table(name: str) -> list[list[str]]:
    try:
        text = Path("/proc/net", name).read_text(errors="replace")
    except OSError:
        return []
    return [line.split() for line in text.splitlines()]
