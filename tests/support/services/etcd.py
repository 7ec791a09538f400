"""A real etcd for tests with its members on loopback. Each can be killed and restarted separately.

Invariants: data and logs are below one directory. Each process is killed by its pid, and exits by itself when the test
process dies.
"""

import contextlib
import ctypes
import http.client
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from replicator.cluster.transport.tls import CA, CERTIFICATE, KEY, TlsContexts
from tests.support import daemon_logs
from tests.support.services.rgw import free_ports
from tests.support.waiting import DEADLINE_S, PROGRAM_S, wait_until

PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None, use_errno=True)


def why_not() -> str | None:
    """Returns the reason why etcd cannot be started here, or None."""
    if shutil.which("etcd") is None:
        return "etcd is not installed: apt-get install etcd-server etcd-client"
    return None


def _start(arguments: list[str], log_path: Path) -> subprocess.Popen[bytes]:
    parent = os.getpid()

    def die_with_parent() -> None:
        _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)

    with log_path.open("ab") as log:
        return subprocess.Popen(
            arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/",
            preexec_fn=die_with_parent,
        )  # fmt: skip


def _is_listening(endpoint: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(endpoint) == 0


class Member:
    """One member of an etcd cluster."""

    def __init__(
        self, base: Path, name: str, host: str, ports: tuple[int, int], certificates: Path | None
    ) -> None:
        client_port, peer_port = ports
        self._certificates = certificates
        self.name = name
        self.host = host
        self.client_port = client_port
        self.peer_url = f"http://{host}:{peer_port}"
        self._base = base / name
        self._base.mkdir(parents=True)
        self._process: subprocess.Popen[bytes] | None = None
        self._arguments: list[str] = []

    def start(self, members: str, quota_bytes: int) -> None:
        """Starts the member, or restarts it with its data."""
        scheme, trust = "http", ()
        if self._certificates is not None:
            ca, certificate, key = (
                str(self._certificates / name) for name in (CA, CERTIFICATE, KEY)
            )
            scheme = "https"
            trust = ("--client-cert-auth", "--trusted-ca-file", ca)
            trust += ("--cert-file", certificate, "--key-file", key)
        url = f"{scheme}://{self.host}:{self.client_port}"
        self._arguments = [
            *("etcd", "--name", self.name, "--data-dir", str(self.data)),
            *("--listen-client-urls", url, "--advertise-client-urls", url),
            *("--listen-peer-urls", self.peer_url),
            *("--initial-advertise-peer-urls", self.peer_url),
            *("--initial-cluster", members, "--logger", "zap", "--log-level", "warn"),
            *("--quota-backend-bytes", str(quota_bytes)),
            *trust,
        ]
        self.again()

    @property
    def data(self) -> Path:
        """The data directory of the member."""
        return self._base / "data"

    def again(self) -> None:
        """Restarts the member with its data."""
        self._process = _start(self._arguments, self._base / "log")

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def metric(self, start: str, having: str = "") -> float:
        """Returns the sum of the metrics whose lines begin with *start*, and contain *having*."""
        connection = http.client.HTTPConnection(self.host, self.client_port, timeout=DEADLINE_S)
        with contextlib.closing(connection):
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        return sum(
            float(line.split()[-1]) for line in lines if line.startswith(start) and having in line
        )

    def kill(self) -> None:
        """Kills the member with SIGKILL."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(DEADLINE_S)
            self._process = None

    def stop(self) -> None:
        """Stops the member with SIGSTOP: it hangs, but its connections stay open."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def go_on(self) -> None:
        """Continues the member after `stop`."""
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    def is_healthy(self) -> bool:
        """Returns whether the member answers and knows a leader."""
        connection = http.client.HTTPConnection(self.host, self.client_port, timeout=2)
        if self._certificates is not None:
            connection = http.client.HTTPSConnection(
                self.host,
                self.client_port,
                timeout=2,
                context=TlsContexts(self._certificates).client,
            )
        try:
            connection.request("GET", "/health")
            return b'"true"' in connection.getresponse().read()
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()

    def log(self) -> str:
        """Returns the end of the member's log."""
        return (self._base / "log").read_text(errors="replace")[-2000:]


class EtcdCluster:
    """A cluster of *count* members, healthy after construction. *certificates*: use mutual TLS with these.

    *quota_bytes*: maximum size of the database; 0: etcd's default.
    """

    def __init__(
        self,
        base: Path,
        count: int = 1,
        host: str = "127.0.0.1",
        certificates: Path | None = None,
        quota_bytes: int = 0,
    ) -> None:
        self._base = base
        self._certificates = certificates
        self._scheme = "etcd" if certificates is None else "etcds"
        daemon_logs.watch(base, "*/log", "proxy.log")
        ports = free_ports(2 * count)
        self.members = [
            Member(
                base, f"m{number}", host, (ports[2 * number], ports[2 * number + 1]), certificates
            )
            for number in range(count)
        ]
        names = ",".join(f"{member.name}={member.peer_url}" for member in self.members)
        try:
            for member in self.members:
                member.start(names, quota_bytes)
            self.wait()
        except BaseException:
            self.close()
            raise

    @property
    def endpoints(self) -> list[tuple[str, int]]:
        """The (host, port) of each member."""
        return [(member.host, member.client_port) for member in self.members]

    @property
    def url(self) -> str:
        """The etcd URL in the form that `--cluster` expects, without the cluster's name."""
        return f"{self._scheme}://" + ",".join(f"{host}:{port}" for host, port in self.endpoints)

    @contextlib.contextmanager
    def proxy(self) -> Iterator[tuple[str, int]]:
        """Runs `etcd grpc-proxy` before the members, and yields its endpoint."""
        host, port = endpoint = self.members[0].host, free_ports(1)[0]
        arguments = ["etcd", "grpc-proxy", "start", "--listen-addr", f"{host}:{port}"]
        arguments += ["--endpoints", self.url.partition("//")[2]]
        with _start(arguments, self._base / "proxy.log") as process:
            try:
                wait_until(lambda: _is_listening(endpoint), "etcd's proxy")
                yield endpoint
            finally:
                process.kill()

    def etcdctl(self, *arguments: str) -> str:
        """Runs etcdctl on the first member, and returns its output."""
        member = self.members[0]
        command = [
            "etcdctl",
            "--command-timeout=60s",
            f"--endpoints={member.host}:{member.client_port}",
        ]
        if self._certificates is not None:
            files = {"cacert": CA, "cert": CERTIFICATE, "key": KEY}
            command += [f"--{flag}={self._certificates / name}" for flag, name in files.items()]
        return subprocess.check_output([*command, *arguments], text=True, timeout=PROGRAM_S)

    def wait(self) -> None:
        """Waits until every member is healthy."""
        deadline_s = time.monotonic() + DEADLINE_S
        while not all(member.is_healthy() for member in self.members):
            if time.monotonic() > deadline_s:
                logs = "\n".join(member.log() for member in self.members)
                raise AssertionError(f"etcd is not healthy after {DEADLINE_S} s\n{logs}")
            time.sleep(0.05)

    def kill(self) -> None:
        """Kills all members."""
        for member in self.members:
            member.kill()

    def again(self) -> None:
        """Restarts all members after `kill`."""
        for member in self.members:
            member.again()
        self.wait()

    def close(self) -> None:
        """Kills every process and removes all files."""
        for member in self.members:
            member.kill()
        daemon_logs.release(self._base)
        shutil.rmtree(self._base, ignore_errors=True)
