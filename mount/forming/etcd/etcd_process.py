"""Runs the etcd program (3.4 to 3.7) as a member of a cluster.

Invariants:
- Both of its ports admit only certificates of the cluster's authority. etcd reads its certificate for each connection,
  so a renewal needs no restart.
- It exits with the process that started it.
- It inherits no ETCD_* or proxy variables.
"""

import contextlib
import functools
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
import trio

from fs.errors import CkptfsError
from fs.syscalls import PR_SET_PDEATHSIG, libc
from mount.forming.etcd.member_plan import EtcdMember
from mount.forming.state.state_dir import Address, StateDir
from mount.monitoring import log_format
from replicator.cluster.etcd import Endpoint
from replicator.cluster.transport.tls import CA, CERTIFICATE, KEY

STOP_S = 1.0  # etcd would wait for the watches of its clients
OLDEST = (3, 4, 5)  # the first that gives the hash of a learner
VERSION_S = 30.0
NEEDED_MB = 130  # two files of the log
# Files of the log, of 64 MB each. etcd also keeps a spare one, and all since its last snapshot. So in RAM the log grows
# by about one file, for which the arena leaves a margin (fs.cache.room). Five files would exceed that margin.
SEGMENTS_IN_RAM, SEGMENTS_ON_DISK = 1, 5
LOG_TAIL_BYTES = 256 << 10
_CONDA = "`conda install -c conda-forge etcd`"
_FATAL = re.compile(r'"level":"(fatal|panic)"|^(panic|fatal error):|flag provided but not defined')
SNAPSHOT_ENTRIES = 10000  # they stay in memory; 3.4 and 3.5 keep ten times as many
_prctl = libc.prctl  # a fork must not look it up: another thread may have held the loader's lock
_OPTIONS = (
    "--logger=zap",
    "--log-outputs=stderr",
    "--log-level=warn",
    "--client-cert-auth",
    "--peer-client-cert-auth",
    "--pre-vote",  # a member that returns does not depose the leader
    # it delays each change by 5 s after the last one; mount.forming.etcd.member_plan protects the quorum
    "--strict-reconfig-check=false",
)


class EtcdFailed(CkptfsError):
    """The etcd program has exited, or does not answer."""


class EtcdProgram(NamedTuple):
    """The installed etcd."""

    path: str
    version: tuple[int, ...]

    def options(self) -> list[str]:
        # a machine with several addresses may connect from another one than its certificate names
        prefix = "experimental-" if self.version < (3, 6) else ""
        return [*_OPTIONS, f"--{prefix}peer-skip-client-san-verification"]


def find_etcd() -> EtcdProgram:
    """Returns the newer of the programs in PATH and beside Python. Raises CkptfsError if none is usable."""
    # the archive and a conda environment have it beside Python
    paths = shutil.which("etcd"), shutil.which("etcd", path=os.path.dirname(sys.executable))
    if not any(paths):
        raise CkptfsError(
            "etcd: not found in PATH, but the cluster runs it: install it with `apt-get install "
            f"etcd-server`, or without root with {_CONDA}"
        )
    programs, errors = [], []
    for path in dict.fromkeys(filter(None, paths)):
        try:
            status = os.stat(path)
            programs.append(_examine(path, (status.st_ino, status.st_size, status.st_ctime_ns)))
        except OSError as error:
            errors.append(CkptfsError(f"{path}: cannot be run: {error}; install etcd again"))
        except CkptfsError as error:
            errors.append(error)
    if not programs:
        raise errors[0]
    return max(programs, key=lambda program: program.version)


@functools.lru_cache(maxsize=2)
def _examine(path: str, stamp: tuple[int, ...]) -> EtcdProgram:
    """Returns a program with its version. Raises CkptfsError if it does not run, or is too old.

    *stamp*: changes with the file. The daemons of a job are forks, so they inherit the result.
    """
    remedy = f"put a newer one first in PATH, for example from {_CONDA}"
    try:
        done = subprocess.run(
            [path, "--version"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=_environment(),
            timeout=VERSION_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CkptfsError(f"{path}: cannot be run: {error}; install etcd again") from None
    output = (done.stdout + done.stderr).decode(errors="replace")
    if (match := re.search(r"etcd Version: v?(\d+)\.(\d+)\.(\d+)", output)) is None:
        raise CkptfsError(f"{path}: does not print its version: {_cause(output)}; {remedy}")
    if (version := tuple(map(int, match.groups()))) < OLDEST:
        found, oldest = (".".join(map(str, each)) for each in (version, OLDEST))
        raise CkptfsError(f"{path}: etcd {found} is older than {oldest}: {remedy}")
    return EtcdProgram(path, version)


def _environment() -> dict[str, str]:
    return {"ETCD_UNSUPPORTED_ARCH": "arm64"} if os.uname().machine == "aarch64" else {}


def _cause(output: str) -> str:
    """Returns the line of etcd's output that says why it has failed. Stack traces and its usage follow that line."""
    lines = [line for line in output.splitlines() if line.strip()]
    line = next(filter(_FATAL.search, lines), lines[-1] if lines else "no message")
    with contextlib.suppress(msgspec.DecodeError):
        entry = msgspec.json.decode(line, type=dict[str, object])
        line = ": ".join(str(entry[key]) for key in ("msg", "error") if key in entry)
        line += "".join(f", {key} {entry[key]}" for key in entry if key.endswith("-version"))
    return line[:300]


def _prepare_etcd() -> None:
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # Go unblocks it
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGURG})  # Go's scheduler needs it


class EtcdProcess:
    """The etcd member of the node with this *state*. *is_in_ram*: its files take a job's memory."""

    def __init__(self, state: StateDir, *, is_in_ram: bool = False) -> None:
        self._kept_segments = SEGMENTS_IN_RAM if is_in_ram else SEGMENTS_ON_DISK
        self._state = state
        self._process: subprocess.Popen[bytes] | None = None
        self._arguments: list[str] = []
        self._log_start = 0

    @property
    def pid(self) -> int | None:
        """Its pid; None if it does not run."""
        is_running = self._process is not None and self._process.poll() is None
        return self._process.pid if self._process is not None and is_running else None

    @property
    def has_failed(self) -> bool:
        """Whether it has exited by itself."""
        return self._process is not None and self._process.poll() is not None

    def start(self, others: Sequence[EtcdMember] = ()) -> None:
        """Starts it. Without data, it joins *others*, or creates a cluster. Raises OSError, CkptfsError."""
        address = self._state.config().address
        self._start(
            others,
            f"--listen-client-urls=https://{address.etcd_clients}",
            f"--listen-peer-urls=https://{address.etcd_peers}",
            f"--snapshot-count={SNAPSHOT_ENTRIES}",
            f"--max-wals={self._kept_segments}",
        )

    def start_alone(self, *options: str, is_new: bool = False) -> Endpoint:
        """Starts it without the other members, for a recovery. Returns an endpoint that no other client uses.

        *is_new*: it has no data.
        """
        address = self._state.config().address
        self._start(
            (),
            f"--listen-client-urls=https://{address.etcd_peers}",
            f"--listen-peer-urls=https://{Address(address.host, 0)}",
            "--snapshot-count=1",
            # the token gives it an ID that no earlier member accepts
            f"--initial-cluster-token={secrets.token_hex(8)}" if is_new else "--force-new-cluster",
            *options,
            is_new=is_new,
        )
        return address.peer_endpoint

    def _start(self, others: Sequence[EtcdMember], *options: str, is_new: bool = False) -> None:
        state, config = self._state, self._state.config()
        clients = f"https://{config.address.etcd_clients}"
        peers = f"https://{config.address.etcd_peers}"
        # etcd matches these by URL; the real names may be empty or equal
        cluster = [f"_{member.id:x}=https://{member.address.etcd_peers}" for member in others]
        is_first = is_new or config.first_token is not None
        program = find_etcd()
        arguments = [
            program.path,
            *program.options(),
            f"--quota-backend-bytes={config.quota_bytes}",
            *options,
            f"--name={config.node}",
            f"--data-dir={state.etcd_data}",
            f"--advertise-client-urls={clients}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster={','.join([*cluster, f'{config.node}={peers}'])}",
            f"--initial-cluster-state={'new' if is_first else 'existing'}",
        ]
        for option, name in (("trusted-ca", CA), ("cert", CERTIFICATE), ("key", KEY)):
            arguments += [f"--{side}{option}-file={state.tls / name}" for side in ("", "peer-")]
        self._spawn(arguments)

    def restart(self) -> None:
        """Kills it and starts it again with the same arguments, unless it was stopped. Raises OSError."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._spawn(self._arguments)

    def _spawn(self, arguments: list[str]) -> None:
        self._arguments = arguments
        with open(self._state.etcd_log, "ab") as log:
            self._log_start = log.tell()
            self._process = subprocess.Popen(
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd="/",
                env=_environment(),
                umask=0o077,
                preexec_fn=_prepare_etcd,
            )

    def limit_log(self) -> None:
        log_format.rotate(self._state.etcd_log)

    def last_words(self) -> str:
        """Returns the likely cause of a failure since its last start, for an error message."""
        with open(self._state.etcd_log, "rb") as log:
            end = log.seek(0, os.SEEK_END)
            log.seek(max(end - LOG_TAIL_BYTES, self._log_start if self._log_start <= end else 0))
            cause = _cause(log.read().decode(errors="replace"))
        free_mb = shutil.disk_usage(self._state.path).free // 10**6
        if free_mb < NEEDED_MB or re.search("no space left|quota exceeded", cause):
            cause += (
                f"; it needs at least {NEEDED_MB} MB in {self._state.path}, which has {free_mb} MB free: "
                "free some space, or choose another --state-dir"
            )
        return f"{cause}; see {self._state.etcd_log}"

    async def stop(self, grace_s: float = STOP_S) -> None:
        """Ends it, and waits for its exit."""
        process, self._process = self._process, None
        if process is None:
            return
        process.terminate()
        with trio.move_on_after(grace_s) as scope:
            scope.shield = True
            while process.poll() is None:  # noqa: ASYNC110
                await trio.sleep(0.01)
        process.kill()
        process.wait()
