"""Chooses the address at which other nodes reach this machine. Sends no packets, except to resolve names.

Invariant: the address is on loopback only if other machines cannot reach etcd either.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import struct
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

_SIOCGIFFLAGS, _SIOCGIFADDR = 0x8913, 0x8915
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
    names = [name for _, name in socket.if_nameindex()]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for name in sorted(names, key=lambda name: metrics.get(name, 1 << 32)):
            request = struct.pack("40s", os.fsencode(name))
            with contextlib.suppress(OSError):  # it has no IPv4 address
                (flags,) = struct.unpack_from("H", fcntl.ioctl(probe, _SIOCGIFFLAGS, request), 16)
                if flags & _IFF_RUNNING and not flags & _IFF_LOOPBACK:
                    yield socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, request)[20:24])
    for address, _, _, scope, *_ in _table("if_inet6"):
        if scope == _GLOBAL_SCOPE:
            yield str(IPv6Address(bytes.fromhex(address)))


def _table(name: str) -> list[list[str]]:
    try:
        text = Path("/proc/net", name).read_text(errors="replace")
    except OSError:
        return []
    return [line.split() for line in text.splitlines()]
