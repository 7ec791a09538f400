"""Starts the child processes of a job, and handles its signals.

Invariants:
- Signals are blocked from `block_signals` on, and taken only where this module waits. So none interrupts an upload.
- The command gets each signal that another process sends. A warning from before its start waits for its handler.
- The command does not outlive this process: it would write to the directory below the mount.
"""

import atexit
import contextlib
import errno
import importlib
import io
import json
import math
import os
import resource
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fs.errors import CkptfsError
from fs.syscalls import PR_SET_PDEATHSIG, libc
from mount.console.output import say_error
from mount.system import forks, isolated, preload
from mount.system.kept_code import keep_code
from mount.system.signals import CATCHABLE, SI_KERNEL, signal_fd

STOPPING = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})
# Schedulers send these before the time limit. Other signals, such as SIGWINCH, say nothing about the job's end.
WARNING = frozenset[int](
    {signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU, signal.SIGALRM, signal.SIGURG, signal.SIGABRT}
).union([signal.SIGPWR], range(signal.SIGRTMIN, signal.SIGRTMAX + 1))
SUSPENDING = frozenset({signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, EXIT_SIGNAL = 126, 127, 128  # as in shells
POLL_S = 0.02
VARIABLE = "CKPTFS_DIR"
SAVED_PRELOAD = "_CKPTFS_PRELOAD"
# in the order in which a node needs them
CLUSTER_MODULES = (
    "mount.forming.agent",
    "mount.daemon.supervisor",
    "mount.daemon.worker",
    "mount.node.cluster.member",
)

_fork_servers: list[tuple[subprocess.Popen[bytes], socket.socket]] = []  # at most one
_taken: set[int] = set()  # all signals so far


class JobError(CkptfsError):
    """An error with its own exit status."""

    def __init__(self, text: str, exit_status: int) -> None:
        super().__init__(text)
        self.exit_status = exit_status


def leave_preloads() -> None:
    """Starts this program again if it has a preloaded library that the daemons must not inherit.

    libfakeroot falsifies users and modes, as in `apptainer --fakeroot`. Our own is that of another job.
    """
    env = preload.without_library(os.environ)
    libraries = env.get("LD_PRELOAD", "").replace(":", " ").split()
    others = [library for library in libraries if "libfakeroot" not in library]
    if others != libraries:
        env |= {"LD_PRELOAD": ":".join(others), SAVED_PRELOAD: env["LD_PRELOAD"]}
    if env != dict(os.environ):
        os.execve(sys.executable, sys.orig_argv, env | {"PATH": _callers_path()})


class _LossyOutput(io.FileIO):
    def write(self, data: Any) -> int:
        with contextlib.suppress(OSError):
            return super().write(data) or len(data)
        return len(data)


def ignore_output_errors() -> None:
    """Drops the lines that stderr does not take. A full quota or a closed pipe must not end the job or its upload."""
    with contextlib.suppress(OSError, ValueError, AttributeError):  # a closed stream is None
        output = io.BufferedWriter(_LossyOutput(sys.stderr.fileno(), "w", closefd=False))
        sys.stderr = io.TextIOWrapper(
            output, sys.stderr.encoding, "backslashreplace", line_buffering=True
        )


def block_signals(spared: Collection[int] = ()) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # otherwise exit statuses may be dropped
    numbers = CATCHABLE.difference(spared)
    with contextlib.suppress(OSError):
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
        numbers -= SUSPENDING  # after Ctrl-Z, the shell waits until this process has stopped
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _is_for_command(received: signal.struct_siginfo) -> bool:
    if received.si_code > 0:  # from the kernel; a terminal sends Ctrl-C to the command as well
        return received.si_signo in (signal.SIGHUP, signal.SIGCONT, signal.SIGALRM)
    # SIGPIPE may follow a line of this process; its own SIGTERM ends the command of a dropped node
    return received.si_pid != os.getpid() or received.si_signo == signal.SIGTERM


def _handled_by(pid: int, numbers: Collection[int]) -> set[int]:
    """Returns those of the signals for which a process has a handler."""
    with contextlib.suppress(OSError, IndexError):
        mask = int(Path(f"/proc/{pid}/status").read_bytes().split(b"\nSigCgt:")[1].split()[0], 16)
        return {number for number in numbers if mask >> (number - 1) & 1}
    return set()


def _await_signal(numbers: Collection[int], seconds: float) -> signal.struct_siginfo | None:
    """Like `signal.sigtimedwait`, which invents a signal if the process is suspended beyond its timeout."""
    if seconds > 0:
        try:
            fd = signal_fd(numbers)
        except OSError:
            time.sleep(seconds)
        else:
            pending = select.poll()
            pending.register(fd, select.POLLIN)
            pending.poll(seconds * 1000)
            os.close(fd)
    if (received := signal.sigtimedwait(numbers, 0)) is not None:
        _taken.add(received.si_signo)
    return received


def is_terminated() -> bool:
    """Returns whether this process has got SIGTERM. Commands outlive other signals, such as SIGHUP, for days."""
    return signal.SIGTERM in _taken | signal.sigpending()


def was_told_to_stop() -> bool:
    """Returns whether this process has got a signal that ends a job, as opposed to a warning."""
    return not STOPPING.isdisjoint(_taken | signal.sigpending())


def pause_start(seconds: float) -> None:
    """Sleeps before the command has started. Raises JobError after a signal that stops the job."""
    wanted = {number for number in STOPPING if signal.getsignal(number) != signal.SIG_IGN}
    if (received := _await_signal(wanted, seconds)) is not None:
        name = signal.Signals(received.si_signo).name
        raise JobError(f"{name} before the command has started", EXIT_SIGNAL + received.si_signo)


def is_interrupted(seconds: float) -> bool:
    """Sleeps after the command has ended. Returns whether the user has pressed Ctrl-C."""
    received = _await_signal({signal.SIGINT}, seconds)
    return received is not None and received.si_code == SI_KERNEL


def take_signal() -> bool:
    """Returns whether a signal that announces the end of the job has come after the command's end."""
    return _await_signal((STOPPING | WARNING) - {signal.SIGINT}, 0) is not None


def prepare_child(blocked: Collection[int], on_orphaned: signal.Signals) -> None:
    libc.prctl(PR_SET_PDEATHSIG, int(on_orphaned))
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _prepare_command(prepare: Callable[[], None]) -> None:
    # its first look into the mount may wait for the store
    if callable(signal.getsignal(signal.SIGINT)):
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    prepare_child(CATCHABLE - STOPPING, signal.SIGKILL)
    try:
        prepare()
    except (CkptfsError, OSError) as error:  # subprocess would drop its text
        say_error(f"cannot give the command its mount: {error}; try another --mountpoint")
        os._exit(EXIT_NOT_EXECUTABLE)
    prepare_child(frozenset(), signal.SIGKILL)


def start_fork_server(*, in_cluster: bool, has_ram: bool) -> None:
    """Prepares `run_ckptfs`. Call it in the namespaces of the daemons, before a store or a database is open."""
    if in_cluster:
        # this process needs modules of the daemons too: most for a warm start, and trio to probe other nodes
        importlib.import_module("mount.run.restart.revival" if has_ram else "trio")
    forks.allow()
    _add_fork_server(forks.start, CLUSTER_MODULES if in_cluster else ())


def _add_fork_server(start: Callable[..., subprocess.Popen[bytes]], modules: Sequence[str]) -> None:
    link, theirs = socket.socketpair()
    command = isolated.command("mount.run.node.fork_server", *modules)
    with theirs:
        process = start(command, stdin=theirs, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    _fork_servers.append((process, link))
    pid = os.getpid()
    atexit.register(lambda: stop_fork_server() if os.getpid() == pid else None)


def stop_fork_server() -> None:
    """Returns when it has ended, with its command."""
    if _fork_servers:
        process, link = _fork_servers.pop()
        link.close()
        process.wait()


def run_ckptfs(
    arguments: Sequence[str], env: dict[str, str], on_waiting: Callable[[], None] = lambda: None
) -> tuple[int, str]:
    """Runs `ckptfs ARGUMENTS` before the job's command. Returns exit status and stdout. Raises JobError."""
    if not _fork_servers:
        _add_fork_server(subprocess.Popen, ())
    link, reply = _fork_servers[0][1], b""
    readable = select.poll()
    readable.register(link, select.POLLIN)
    try:
        with contextlib.suppress(ConnectionError), link.makefile("rb") as replies:
            link.sendall(json.dumps([list(arguments), env]).encode() + b"\n")
            while not readable.poll(POLL_S * 1000):
                pause_start(0)
                on_waiting()
            reply = replies.readline()
    finally:
        if not reply:
            stop_fork_server()
    status, output = json.loads(reply) if reply else (1, "")
    if status:
        pause_start(0)  # the same signal may have ended the command
    return status, output


@contextlib.contextmanager
def guarded(module: str, argument: str, lock_fd: int) -> Iterator[None]:
    """Runs a module if this process is killed inside of the block, or has a bug. It holds the lock meanwhile."""
    # in the background, like the daemons: whatever kills only the descendants of this process spares both
    ignored = " ".join(map(str, sorted(CATCHABLE - {signal.SIGCHLD})))
    script = f"""trap "" {ignored}; exec 3<&0
        {{ read -r _ <&3 || exec "$@" 2>/dev/null; }} &"""
    with subprocess.Popen(
        ["/bin/sh", "-c", script, "ckptfs-guard", *isolated.command(module, argument)],
        stdin=subprocess.PIPE,
        stdout=lock_fd,
        stderr=subprocess.PIPE,
        start_new_session=True,
        cwd="/",
    ) as guard:
        try:
            yield
        except CkptfsError, OSError:
            guard.communicate(b"\n")
            raise
        guard.communicate(b"\n")


class UserCommand:
    """Starts the job's command with more *variables*. Its process first calls *prepare*. Raises JobError."""

    def __init__(
        self,
        arguments: Sequence[str],
        variables: dict[str, str],
        prepare: Callable[[], None] = lambda: None,
    ) -> None:
        stop_fork_server()
        pause_start(0)
        self._is_stopping = False
        self.signalled_s = -math.inf  # when the last signal came from outside
        self._early: set[int] = set()  # they would kill a command that has just started
        while received := signal.sigtimedwait(CATCHABLE - STOPPING, 0):
            if received.si_signo in WARNING:
                self._early.add(received.si_signo)
                self.signalled_s = time.monotonic()
        env = os.environ | {"PATH": _with_ckptfs(_callers_path())} | variables
        if SAVED_PRELOAD in env:
            env["LD_PRELOAD"] = env.pop(SAVED_PRELOAD)
        if preload.ARENA_VARIABLE in variables:
            env = preload.with_library(env)
        try:
            self._process = subprocess.Popen(
                arguments,
                env=env,
                close_fds=False,  # MPI launchers pass descriptors
                preexec_fn=partial(_prepare_command, prepare),
            )
        except OSError as error:
            status = EXIT_NOT_FOUND if error.errno == errno.ENOENT else EXIT_NOT_EXECUTABLE
            raise JobError(f"cannot run {arguments[0]}: {error.strerror}", status) from None
        keep_code()  # only now, so that the command does not wait for it

    def wait(self, timeout_s: float) -> int | None:
        """Forwards signals until the command ends, and returns its exit status. None: it still runs."""
        deadline_s = time.monotonic() + timeout_s
        while (status := self._process.poll()) is None:
            for number in self._early and _handled_by(self._process.pid, self._early):
                self._early.remove(number)
                self._process.send_signal(number)
            left_s = max(0.0, deadline_s - time.monotonic())
            received = _await_signal(CATCHABLE, left_s)
            if received is None:
                return None
            self._is_stopping |= received.si_signo == signal.SIGTERM
            if received.si_signo in STOPPING | WARNING:
                self.signalled_s = time.monotonic()
            if _is_for_command(received):
                self._process.send_signal(received.si_signo)
        if _await_signal({signal.SIGINT}, 0):  # that Ctrl-C was meant for the command
            self.signalled_s = time.monotonic()
        # mpirun of MPICH ends the other ranks after a death by a signal, but not after the status 139
        if status < 0 and "MPI_LOCALNRANKS" in os.environ:
            atexit.register(_die_of, -status)
        return status if status >= 0 else EXIT_SIGNAL - status

    def terminate(self) -> bool:
        """Sends SIGTERM, and returns True. Never a second one: it could end the save that the first has started."""
        was_stopping, self._is_stopping = self._is_stopping, True
        if not was_stopping:
            self._process.terminate()
        return not was_stopping


def _die_of(number: int) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # it could replace the command's core file
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
    signal.raise_signal(number)


def _with_ckptfs(path: str) -> str:
    """Appends this installation to a PATH without ckptfs, such as that of a container's image."""
    own = os.path.join(sys.prefix, "bin")
    if shutil.which("ckptfs", path=path) or not shutil.which("ckptfs", path=own):
        return path
    return f"{path}:{own}"


def _callers_path() -> str:
    """Returns PATH with the relative entries that mount.cli.main has removed."""
    now = os.environ["PATH"]
    for entry in Path("/proc/self/environ").read_bytes().split(b"\0"):
        name, _, value = os.fsdecode(entry).partition("=")
        absolute = ":".join(path for path in value.split(":") if path.startswith("/"))
        if name == "PATH" and (absolute or os.defpath) == now:
            return value
    return now
