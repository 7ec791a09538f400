"""Chooses the address at which other nodes reach this machine. Sends no packets, except to resolve names.

Invariant: the address is on loopback only if other machines cannot reach etcd either.
"""

import array
import contextlib
import fcntl
import os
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


def own_address(endpoints: Sequence[tuple[str, int]], *, one_machine: bool = False) -> str:
    """Returns the local address of connections to etcd; beside etcd, that of a network interface.

    *one_machine*: all nodes are on this machine.
    """
    loopback = None
    for source in _source_addresses(endpoints):
        if one_machine or not ip_address(source).is_loopback:
            return source
        loopback = loopback or source
    if loopback is not None:
        listeners = list(_listeners({port for _, port in endpoints}))
        public = [address for address in listeners if not address.is_loopback]
        if listeners and not public:
            return loopback
        if public and not public[0].is_unspecified:
            return str(public[0])
    return next(_interface_addresses(), loopback or os.uname().nodename)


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
    """Yields the addresses of connected interfaces: that of the default route first, IPv6 last."""
    metrics = {row[0]: int(row[6]) for row in _table("route") if row[7] == "00000000"}
    ranked = sorted(_addresses(), key=lambda each: (":" in each[1], metrics.get(each[0], 1 << 32)))
    for name, address in ranked:
        if ":" in address or _flags(name) & (_IFF_RUNNING | _IFF_LOOPBACK) == _IFF_RUNNING:
            yield address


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
