"""Separate networks for nodes, joined by a bridge. Tests can cut links in one or both directions.

- All names contain the PID of this process, and `close` removes everything.
- A mount made inside a namespace is visible outside, because only the network is separate.
"""

import itertools
import os
import subprocess

from tests.support.waiting import DEADLINE_S

_numbers = itertools.count(1)


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(command)}: {done.stderr.strip()}")


def _ip(*arguments: str) -> None:
    _run("ip", *arguments)


def why_not() -> str | None:
    """Returns the reason why network namespaces do not work here, or None."""
    name = f"cfs-probe-{os.getpid()}"
    try:
        _ip("netns", "add", name)
        _ip("netns", "del", name)
        bridge = f"cfsp{os.getpid() % 100000}"
        _ip("link", "add", bridge, "type", "bridge")
        _ip("link", "del", bridge)
    except OSError as error:
        return f"cannot create network namespaces: {error}"
    return None


class Net:
    """A network namespace for each of *names*, and a bridge, on which this process has the address `hub`."""

    def __init__(self, names: str) -> None:
        number = next(_numbers)
        self._id = f"{os.getpid() % 100_000}{number % 10}"
        subnet = f"10.{200 + number % 50}.{os.getpid() % 250}"
        self._bridge = f"cfsb{self._id}"
        self._names = names
        self.hub = f"{subnet}.1"
        self.address = {name: f"{subnet}.{10 + place}" for place, name in enumerate(names)}
        try:
            _ip("link", "add", self._bridge, "type", "bridge")
            _ip("addr", "add", f"{self.hub}/24", "dev", self._bridge)
            _ip("link", "set", self._bridge, "up")
            for name in names:
                self._add(name)
        except OSError:
            self.close()
            raise

    def _namespace(self, name: str) -> str:
        """Returns the name of a node's network namespace, and of its link to the bridge."""
        return f"cfs{self._id}{name}"

    def _add(self, name: str) -> None:
        space = link = self._namespace(name)
        _ip("netns", "add", space)
        _ip("link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", space)
        _ip("link", "set", link, "master", self._bridge, "up")
        _ip("-n", space, "addr", "add", f"{self.address[name]}/24", "dev", "eth0")
        _ip("-n", space, "link", "set", "eth0", "up")
        _ip("-n", space, "link", "set", "lo", "up")

    def namespace_file(self, name: str) -> str:
        """Returns the path of a node's network namespace."""
        return f"/var/run/netns/{self._namespace(name)}"

    def prefix(self, name: str) -> tuple[str, ...]:
        """Returns the start of a command line that runs a program in a node's network."""
        return "nsenter", f"--net={self.namespace_file(name)}"

    def cut(self, name: str) -> None:
        """Cuts a node off from all others."""
        _ip("link", "set", self._namespace(name), "down")

    def heal(self, name: str) -> None:
        """Undoes `cut`."""
        _ip("link", "set", self._namespace(name), "up")

    def block(self, name: str, *others: str) -> None:
        """Drops all packets from *name* to *others*. The other direction keeps working."""
        for other in others:
            address = self.hub if other == "hub" else self.address[other]
            _ip("-n", self._namespace(name), "route", "add", "blackhole", f"{address}/32")

    def unblock(self, name: str, *others: str) -> None:
        """Undoes `block`."""
        for other in others:
            address = self.hub if other == "hub" else self.address[other]
            _ip("-n", self._namespace(name), "route", "del", "blackhole", f"{address}/32")

    def limit_sending(self, name: str, mbit_s: int) -> None:
        """Limits the rate at which a node sends."""
        shape = ("tbf", "rate", f"{mbit_s}mbit", "burst", "64kb", "latency", "1s")
        _run("tc", "-n", self._namespace(name), "qdisc", "replace", "dev", "eth0", "root", *shape)

    def limit(self, name: str, mbit_s: int) -> None:
        """Limits both directions of a node's link to this rate.

        The queues are short. In a long one, the data that a node sends would delay its acknowledgements for data
        that it receives.
        """
        shape = ("tbf", "rate", f"{mbit_s}mbit", "burst", "256kb", "latency", "30ms")
        _run("tc", "-n", self._namespace(name), "qdisc", "replace", "dev", "eth0", "root", *shape)
        _run("tc", "qdisc", "replace", "dev", self._namespace(name), "root", *shape)

    def limit_hub(self, mbit_s: float) -> None:
        """Limits the rate at which the hub sends to all nodes together. Traffic between nodes stays fast."""
        shape = ("tbf", "rate", f"{mbit_s}mbit", "burst", "256kb", "latency", "30ms")
        _run("tc", "qdisc", "replace", "dev", self._bridge, "root", *shape)

    def unlimit_sending(self, name: str) -> None:
        """Undoes `limit_sending`."""
        _run("tc", "-n", self._namespace(name), "qdisc", "del", "dev", "eth0", "root")

    def close(self) -> None:
        """Removes everything."""
        for name in self._names:
            for arguments in (
                ("link", "del", self._namespace(name)),
                ("netns", "del", self._namespace(name)),
            ):
                subprocess.run(
                    ["ip", *arguments], capture_output=True, timeout=DEADLINE_S, check=False
                )
        subprocess.run(
            ["ip", "link", "del", self._bridge],
            capture_output=True,
            timeout=DEADLINE_S,
            check=False,
        )
