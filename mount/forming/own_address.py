"""Chooses the address and the ports of a node, and changes them when the machine gets another address.

Invariants:
- A node keeps its address while the machine has it, unless the user chooses another.
- A copy of a state directory does not take the place of a member that still runs.
"""

import contextlib
import errno
import ipaddress
import random
import socket

import trio

from fs.errors import CkptfsError
from fs.storage.aliases import AliasedStore
from fs.storage.base import ObjectStore
from mount.config.settings import ConfigError, Settings, parse_listen
from mount.forming.etcd.roster import Roster, known_members, remember_members
from mount.forming.state.own_authority import certify_host
from mount.forming.state.state_dir import DEFAULT_PORT, PORT_COUNT, Address, StateDir
from mount.system.addresses import address_in, own_address
from replicator.cluster.etcd import EtcdError

# Jobs open their ports later. Lightning takes one up to 24999, torchrun 29400 and 29500, Kubernetes those from 30000.
FREE_PORTS = range(25000, 29000, PORT_COUNT)


def choose(
    host: str, port: int | None, contacts: list[Address], store: ObjectStore | None = None
) -> Address:
    """Returns an address whose ports are free. Raises CkptfsError.

    *host*: "" for the one from which this machine reaches *contacts*, or else *store*.
    *port*: None for the default, 0 for any.
    """
    hop = store.next_hop() if not host and isinstance(store, AliasedStore) else None
    # A store or a proxy on loopback says nothing about the other nodes: each may have its own tunnel.
    hops = [hop] if hop and not ipaddress.ip_address(hop[0]).is_loopback else []
    host = host or _resolve(own_address([*contacts, *hops]))
    ports = random.sample(FREE_PORTS, 50) if port == 0 else [port or DEFAULT_PORT]
    take = _reserve_ports if port == 0 else _check_ports
    *attempts, last = (Address(host, each) for each in ports)
    for address in attempts:
        with contextlib.suppress(CkptfsError):
            take(address)
            return address
    take(last)
    return last


def has_moved(old: Address, host: str) -> bool:
    """Returns whether an enrolled node needs another address. *host*: "" for any."""
    return host != old.host and bool(host or _has_lost(old))


def keep_or_move(
    state: StateDir, host: str, contact: Address | None = None, store: ObjectStore | None = None
) -> None:
    """Checks the ports of an enrolled node, and records a new address. *host*: "" for any. Raises CkptfsError.

    The agent then tells the other members (OwnMembership.reconcile).
    """
    old, members = state.config().address, known_members(state.tls)
    if not has_moved(old, host):
        _check_ports(old)
        return
    contacts = [each for each in (contact, *members) if each and each != old]
    new = choose(host, old.port, contacts, store)
    if not host and ipaddress.ip_address(new.host).is_loopback:
        raise CkptfsError(
            f"this machine has lost its address {old.host}, and has no other: start its network, or pass --listen"
        )
    if state.has_etcd_data() and trio.run(_member_runs, state):
        raise CkptfsError(
            f"{state.path}: a copy of the state of node {state.config().node}, which runs at {old}: remove the copy, "
            "and pass --join"
        )
    certify_host(state, new.host)
    remember_members(state.tls, [new if each == old else each for each in members])
    state.update(address=new)


async def _member_runs(state: StateDir) -> bool:
    config = state.config()
    with contextlib.suppress(EtcdError):
        status = await Roster(state.tls, config.address).status(config.address)
        return int(status["header"]["member_id"]) == config.member_id
    return False


def _has_lost(address: Address) -> bool:
    try:
        socket.create_server((address.host, 0), family=_family(address)).close()
    except OSError as error:
        return error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return False


def _family(address: Address) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address.host else socket.AF_INET


def listen(address: Address, offset: int = 0) -> socket.socket:
    """Opens one of a node's ports. Raises CkptfsError."""
    try:
        return socket.create_server((address.host, address.port + offset), family=_family(address))
    except OSError as error:
        raise CkptfsError(
            f"cannot listen on {Address(address.host, address.port + offset)}: "
            f"{str(error.strerror).partition(' (')[0]}; a node needs {PORT_COUNT} ports from --port, at the "
            "address of --listen"
        ) from None


def _check_ports(address: Address) -> None:
    for offset in range(PORT_COUNT):
        listen(address, offset).close()


def _reserve_ports(address: Address) -> None:
    """Keeps other mounts from choosing some free ports while this process runs. At its end, the agent listens there."""
    # Like a port, an abstract socket has one owner in a network namespace, among all users.
    with socket.socket(socket.AF_UNIX) as reservation:
        try:
            reservation.bind(f"\0ckptfs-ports-{address.port}")
        except OSError as error:
            if error.errno == errno.EADDRINUSE:  # a sandbox may forbid such sockets
                raise CkptfsError(f"{address}: chosen by another mount; pass --port") from None
        _check_ports(address)
        reservation.detach()


def listen_setting(settings: Settings) -> tuple[str, int]:
    """Returns host and port of the setting `listen`; "" and 0 for none."""
    if not settings.listen:
        return "", 0
    return parse_listen(settings.listen)


def chosen_host(settings: Settings) -> str:
    """Returns the address that the user has chosen; "" for none."""
    host = listen_setting(settings)[0]
    host = host and _resolve(address_in(host))
    return "" if not host or ipaddress.ip_address(host).is_unspecified else host


def _resolve(host: str) -> str:
    """Returns an IP address, because etcd does not listen on names."""
    try:
        return str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
    except OSError, UnicodeError:
        raise ConfigError(
            f"{host}: host name not found; pass --listen with an address, interface or subnet of this machine"
        ) from None
