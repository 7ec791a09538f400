"""Clusters of real mounts on this machine, with a real etcd."""

import itertools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

import pytest

from mount.cli.cluster import make_authority, make_node
from tests.cluster import agreement
from tests.support import harness
from tests.support.forking.warm_python import Script
from tests.support.harness import Mount
from tests.support.services.etcd import EtcdCluster

RUN_IN_NETWORK = str(harness.REPO_ROOT / "tests/support/forking/run_in_network.py")
_names = itertools.count(1)
SHORT_LEASE_S = 2.0


class MountInNetwork(Mount):
    """A mount whose daemons run in the network namespace that its environment names."""

    def _start_command(self, args: Sequence[str], out: IO[bytes], err: IO[bytes]) -> Script:
        arguments = [RUN_IN_NETWORK, self.env["NETWORK_NAMESPACE"], *map(os.fspath, args)]
        return Script(arguments, server="ckptfs", env=self.env, cwd="/", stdout=out, stderr=err)


class NodeMaker:
    """Starts the nodes of one cluster, usually named a, b, c and so on.

    *settings* (TOML) and *options* (of `ckptfs mount`) apply to all nodes that start from now on. *is_alone*: no
    other test runs, so the nodes can have a short lease, and soon notice a dead node.
    """

    def __init__(self, etcd: EtcdCluster, *, is_alone: bool = False) -> None:
        self._is_alone = is_alone
        self.etcd = etcd
        self.url = f"{etcd.url}/t{next(_names)}"
        self.settings = ""
        self.options: tuple[str, ...] = ()
        self.mounts: list[Mount] = []
        self.certificates: Path | None = None

    def arguments(self, name: str, *extra: str) -> tuple[str, ...]:
        """Returns the options of `ckptfs mount` for a node."""
        trust: tuple[str, ...] = ("--insecure-loopback",)
        if self.certificates is not None:
            trust = ("--tls", str(self.certificates / name))
        config = harness.session_base() / f"{self.url.rpartition('/')[2]}-{name}.toml"
        is_short = self._is_alone and "lease_s" not in self.settings
        config.write_text((f"lease_s = {SHORT_LEASE_S}\n" if is_short else "") + self.settings)
        settings = ("--config", str(config))
        return ("--cluster", self.url, "--node", name, *trust, *settings, *self.options, *extra)

    def secure(self, directory: Path, names: str) -> None:
        """Uses TLS for nodes that start from now on. Creates a certificate for each of *names*."""
        self.certificates = directory
        make_authority(directory, 1)
        for name in names:
            make_node(directory, name, 1)

    def add(
        self,
        name: str,
        *extra: str,
        size: str = "1GiB",
        lane: str = "passthrough",
        namespace_file: str | None = None,
    ) -> Mount:
        """Starts another node, optionally in a network namespace."""
        if harness.why_no_passthrough() is not None:
            lane = "plain"
        env = {"CKPTFS_FAULTS": "1"}
        kind = Mount
        if namespace_file is not None:
            env["NETWORK_NAMESPACE"] = namespace_file
            kind = MountInNetwork
        mount = kind.start(size=size, lane=lane, extra_args=self.arguments(name, *extra), env=env)
        self.mounts.append(mount)
        return mount

    def remount(self, mount: Mount, name: str, *extra: str, size: str = "1GiB") -> None:
        """Mounts a node again after an unmount, or after its supervisor was killed."""
        mount.mount(size=size, extra_args=self.arguments(name, *extra))

    def agree(
        self, saved: Mapping[str, bytes] | None = None, *, within_s: float = 0
    ) -> agreement.Tree:
        """Checks that all running nodes agree and that nothing is left over. Returns the tree that they show."""
        running = [mount for mount in self.mounts if mount.answers()]
        assert running
        certificates = None
        if self.certificates is not None:
            certificates = next(self.certificates.glob("*/node.pem")).parent
        return agreement.agree(
            self.url, running, saved or {}, certificates=certificates, within_s=within_s
        )

    def show_logs(self) -> None:
        """Prints the logs of all nodes. Pytest shows them if the test fails."""
        for mount in self.mounts:
            print(mount.log(20_000))

    def close(self) -> None:
        """Unmounts all nodes."""
        for mount in reversed(self.mounts):
            mount.close()


@pytest.fixture
def make_cluster(request: pytest.FixtureRequest) -> Iterator[Callable[[EtcdCluster], NodeMaker]]:
    """Returns a function that creates a cluster on an etcd. A test with the marker `timed` gets a short lease."""
    is_alone = request.node.get_closest_marker("timed") is not None
    made: list[NodeMaker] = []

    def make(etcd: EtcdCluster) -> NodeMaker:
        made.append(NodeMaker(etcd, is_alone=is_alone))
        return made[-1]

    yield make
    for maker in made:
        maker.close()


@pytest.fixture
def nodes(etcd: EtcdCluster, make_cluster: Callable[[EtcdCluster], NodeMaker]) -> NodeMaker:
    """A new cluster on the shared etcd."""
    return make_cluster(etcd)


@pytest.fixture
def nodes_own_etcd(
    own_etcd: Callable[[int], EtcdCluster], make_cluster: Callable[[EtcdCluster], NodeMaker]
) -> NodeMaker:
    """A new cluster with an etcd of its own, which the test may stop."""
    return make_cluster(own_etcd(1))


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """A directory for an object store."""
    path = tmp_path / "store"
    path.mkdir()
    return path
