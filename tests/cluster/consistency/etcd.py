"""Finds the members of etcd among the machines, and stalls the disk of one."""

import contextlib
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from tests.cluster.healing.machine import Machine
from tests.support.waiting import DEADLINE_S

LEADER, FOLLOWER, NO_MEMBER = "leader", "follower", "no member"
ANSWER_S = 2.0


def role() -> str:
    """Runs on a machine, and asks its own etcd. A learner, or a member without a leader, counts as no member."""
    for pid in _etcds(path.name for path in Path("/proc").glob("[0-9]*")):
        arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
        options = dict(argument.partition("=")[::2] for argument in arguments)
        tls = ssl.create_default_context(cafile=options["--trusted-ca-file"])
        tls.load_cert_chain(options["--cert-file"], options["--key-file"])
        tls.check_hostname = False
        url = f"{options['--listen-client-urls']}/metrics"
        with urllib.request.urlopen(url, timeout=ANSWER_S, context=tls) as answer:
            metrics = answer.read().decode().splitlines()
        if {"etcd_server_has_leader 1", "etcd_server_is_learner 0"} <= set(metrics):
            return LEADER if "etcd_server_is_leader 1" in metrics else FOLLOWER
    return NO_MEMBER


@contextlib.contextmanager
def stalled_disk(machine: Machine, log: Path) -> Iterator[None]:
    """Lets each fdatasync of the machine's etcd hang."""
    (pid,) = _etcds(machine.pids())
    delay = f"inject=fdatasync:delay_enter={DEADLINE_S:.0f}s"
    command = "strace", "-qq", "-f", "-o", log, "-p", str(pid), "-e", "trace=fdatasync", "-e", delay
    with subprocess.Popen(command) as tracer:
        try:
            yield
        finally:
            tracer.terminate()
    assert "fdatasync(" in log.read_text(), "the stall has delayed no write of etcd"


def _etcds(pids: Iterator[str] | set[int]) -> Iterator[str | int]:
    for pid in pids:
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_text() == "etcd\n":
                yield pid
