"""Starts real mounts for tests, and removes every mount that a test leaves behind.

All mounts are below one base directory named after the test process, so they can always be found and removed: by
`Mount.close`; by the guard thread if a test hangs inside the kernel, since only ending the daemon ends a hung FUSE
request; and by the next test run if this one was killed.
"""

import contextlib
import ctypes
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

import msgspec

from fs.errors import CkptfsError
from mount.cli.status import report_of
from mount.protocol import client
from mount.system.arena import WANTS_HUGE_PAGES
from mount.system.run_dir import RunDir
from tests.mount.control.lib import request_of
from tests.support import daemon_logs
from tests.support.forking.warm_python import REPO_ROOT, Script
from tests.support.waiting import DEADLINE_S, PROGRAM_S, wait_until

# For the shell in a new mount namespace: its copies of other tests' mounts would keep those busy.
DROP_OTHER_MOUNTS = "findmnt -rn -t fuse.ckptfs -o TARGET | xargs -r umount -lc 2> /dev/null || :"
RUN_CKPTFS = str(REPO_ROOT / "tests/support/forking/run_ckptfs.py")
LANES = ("passthrough", "plain")
LANE_ARGS = {"passthrough": ("--require-passthrough",), "plain": ("--force-plain",)}
BASE_PREFIX = "cfs-"
MNT_DETACH = 2
UMOUNT_S = 15.0  # then the daemons of a test that has ended are killed
# below the base of a mount: those of its daemons, of the etcd that they start, and of the tests' own programs
LOGS = (
    "run/*/log",
    "run.state/etcd.log",
    "run/.jobs/*/etcd.log",
    "deleted-logs/*",
    "log",
    "output",
)

_libc = ctypes.CDLL(None, use_errno=True)
_live: list[Mount] = []
_tracebacks: list[str] = []
_TRACEBACK = re.compile(
    r"^(?:.*\n)?.*Traceback \(most recent call last\).*(?:\n[ \t].*)*\n?.*", re.MULTILINE
)
_session_base: Path | None = None
prepared_count = 0


def session_base() -> Path:
    """Returns the base directory of this process's mounts."""
    global _session_base
    if _session_base is None:
        _session_base = Path(tempfile.mkdtemp(prefix=f"{BASE_PREFIX}{os.getpid()}-"))
        # tests act as other users below this directory; only the private state inside is closed to them
        _session_base.chmod(0o755)
    return _session_base


def separate_mounts() -> None:
    """Hides this process's later mounts from other test processes, if it may. Call it in the main thread.

    The command of `ckptfs run --over` has copies of all mounts that it sees, and `ckptfs umount` waits for their end.
    """
    with contextlib.suppress(OSError):
        os.unshare(os.CLONE_NEWNS)


def in_ci() -> bool:
    return os.environ.get("CI", "").lower() in ("1", "true", "yes")


def why_no_fuse() -> str | None:
    """Returns the reason why mounting is impossible on this machine, or None."""
    if not os.path.exists("/dev/fuse"):
        return "/dev/fuse is missing"
    if os.geteuid() != 0:
        return "mounting needs root"
    return None


def why_no_passthrough() -> str | None:
    """Returns the reason why passthrough is impossible on this machine, or None."""
    if (reason := why_no_fuse()) is not None:
        return reason
    release = os.uname().release
    numbers = release.split("-")[0].split(".")
    if tuple(int(n) for n in numbers[:2]) < (6, 9):
        return f"passthrough needs Linux 6.9, this is {release}"
    return None


def mounts_under(base: Path) -> list[tuple[str, str]]:
    """Returns (mountpoint, type) of all mounts at or below `base`, in the order of mounting."""
    found = []
    for line in Path("/proc/self/mounts").read_bytes().splitlines():
        fields = line.split(b" ")
        point = os.fsdecode(fields[1].decode("unicode_escape").encode("latin-1"))
        if point == str(base) or point.startswith(f"{base}/"):
            found.append((point, fields[2].decode()))
    return found


def detach(mountpoint: str) -> None:
    """Unmounts lazily; does nothing if nothing is mounted there."""
    _libc.umount2(os.fsencode(mountpoint), MNT_DETACH)


_LIKE_ARENA = "size=4g,mode=755" + ",huge=within_size" * WANTS_HUGE_PAGES


def mount_tmpfs(target: Path, options: str = _LIKE_ARENA) -> None:
    """Mounts a private tmpfs for comparison, with nosuid and nodev like the filesystem under test.

    It uses the same huge pages as the arena, because these determine how precisely holes are reported.
    """
    ms_nosuid, ms_nodev = 2, 4
    target.mkdir(parents=True, exist_ok=True)
    args = (b"tmpfs", os.fsencode(target), b"tmpfs", ms_nosuid | ms_nodev, options.encode())
    if _libc.mount(*args) != 0:
        err = ctypes.get_errno()
        raise OSError(err, os.strerror(err), str(target))


def pids_carrying(text: str) -> list[int]:
    """Returns the other processes whose command line or environment contains `text`, a private path of the tests."""
    needle = os.fsencode(text)
    found = []
    for entry in os.listdir("/proc"):
        if not entry.isdigit() or int(entry) == os.getpid():
            continue
        for name in ("cmdline", "environ"):
            try:
                carried = Path(f"/proc/{entry}/{name}").read_bytes()
                # a node names the token of the node that it has joined
                if needle in re.sub(rb'"token_file": "[^"]*"', b"", carried):
                    found.append(int(entry))
                    break
            except OSError:
                continue
    return found


def kill_pid(pid: int, sig: int = signal.SIGKILL) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, sig)


def pid_alive(pid: int) -> bool:
    """Returns whether a process runs. A zombie does not."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"


class Mount:
    """One `ckptfs mount` with its own private state."""

    def __init__(self, base: Path, path: Path, lane: str, name: str, env: Mapping[str, str]):
        self.base = base
        self.path = path
        self.run_dir = base / "run"
        self.lane = lane
        self.name = name
        self.env = {
            **os.environ,
            "PYTHONPATH": str(REPO_ROOT),
            **env,
            "CKPTFS_RUN_DIR": str(self.run_dir),
            "CKPTFS_UNSAVED_DIR": env.get("CKPTFS_UNSAVED_DIR", str(self.run_dir / ".unsaved")),
            daemon_logs.COPIES_VARIABLE: str(base / "deleted-logs"),
        }
        self.closed = False
        # prepended to each command, for example to run it in a container
        self.prefix: tuple[str, ...] = ()
        self.first_pids: list[int] = []
        self.warnings = ""  # printed by the last `ckptfs mount`
        self._tracebacks: set[str] = set()

    @classmethod
    def start(
        cls,
        size: str = "1GiB",
        lane: str = "passthrough",
        extra_args: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        prefix: tuple[str, ...] = (),
    ) -> Mount:
        """Mounts a filesystem and waits until it answers.

        The mountpoint is next to the private state, where other users can reach it; pytest's temporary directories are
        closed to them.

        Raises AssertionError with the command's output if the mount fails.
        """
        mount = cls.prepare(lane, env)
        mount.prefix = prefix
        try:
            mount.mount(size=size, extra_args=extra_args)
        except BaseException:
            mount.close()
            raise
        return mount

    @classmethod
    def prepare(cls, lane: str = "passthrough", env: Mapping[str, str] | None = None) -> Mount:
        """Prepares everything except the mount itself, for tests of the `mount` command."""
        global prepared_count
        prepared_count += 1
        base = session_base() / str(prepared_count)
        base.mkdir(mode=0o755)
        path = base / "mnt"
        path.mkdir()
        mount = cls(base, path, lane, f"t{prepared_count}", env or {})
        _live.append(mount)
        daemon_logs.watch(base, *LOGS)
        return mount

    def mount(self, size: str = "1GiB", extra_args: Sequence[str] = ()) -> None:
        """Runs `ckptfs mount`, also to restore the mount after `kill_supervisor`."""
        args = ("--size", size, "--name", self.name, *LANE_ARGS[self.lane], *extra_args)
        self.warnings = self.cli("mount", str(self.path), *args).stderr
        assert os.path.ismount(self.path), (
            f"mount succeeded but {self.path} is no mountpoint\n{self.log()}"
        )
        status = self.status()
        pids = [status.get(f"{process}_pid") for process in ("supervisor", "worker")]
        self.first_pids = [pid for pid in pids if pid]

    def cli(
        self, *args: str, check: bool = True, timeout: float = PROGRAM_S
    ) -> subprocess.CompletedProcess[str]:
        """Runs `ckptfs ARGS`. Output goes to files, because a daemon that keeps a pipe open would hang the test."""
        if "umount" in args:
            self.collect_tracebacks()  # the log may be deleted
            if self.prefix:  # such a command makes no copy
                daemon_logs.remember(self.base)
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            process = self._start_command(args, out, err)
            try:
                code = process.wait(timeout)
            except subprocess.TimeoutExpired, TimeoutError:
                kill_pid(process.pid)
                code = process.wait()
                err.write(f"\n(no end within {timeout} s)".encode())
            texts = []
            for stream in (out, err):
                stream.seek(0)
                texts.append(stream.read().decode(errors="replace"))
        done = subprocess.CompletedProcess(list(args), code, *texts)
        if check and code != 0:
            command = " ".join(args)
            raise AssertionError(
                f"`ckptfs {command}` exited {code}\n{texts[0]}\n{texts[1]}\n--- log\n{self.log()}"
            )
        return done

    def _start_command(
        self, args: Sequence[str], out: IO[bytes], err: IO[bytes]
    ) -> subprocess.Popen[bytes] | Script:
        if not self.prefix:
            arguments = [RUN_CKPTFS, *map(os.fspath, args)]
            return Script(arguments, server="ckptfs", env=self.env, cwd="/", stdout=out, stderr=err)
        return subprocess.Popen(
            [*self.prefix, sys.executable, "-m", "mount.cli.main", *args],
            env=self.env,
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=err,
        )

    def status(self) -> dict[str, Any]:
        """Returns the output of `ckptfs status --json` for this mount.

        Many tests call this in a loop, so it avoids starting a process if possible.
        """
        if self.prefix:
            text = self.cli("status", str(self.path), "--json").stdout
        else:
            text = json.dumps(report_of(RunDir(self.name, self.run_dir)))
        status = json.loads(text)
        assert isinstance(status, dict)
        return status

    def ask(self, command: str) -> dict[str, Any]:
        """Returns the worker's answer to a command without arguments, such as `status`."""
        if self.prefix:
            answer = json.loads(self.cli(command, str(self.path), "--json").stdout)
            assert isinstance(answer, dict)
            return answer
        try:
            answer = client.ask(RunDir(self.name, self.run_dir).control, request_of(command))
            return getattr(answer, "status", None) or msgspec.to_builtins(answer)
        except CkptfsError as error:
            raise AssertionError(f"{command}: {error}\n{self.log()}") from error

    def log(self, last_bytes: int = 6000) -> str:
        """Returns the end of the mount's log, for failure messages."""
        try:
            return (self.run_dir / self.name / "log").read_text(errors="replace")[-last_bytes:]
        except OSError as exc:
            return f"(no log: {exc})"

    def collect_tracebacks(self) -> None:
        """Notes the new tracebacks in the log for `take_tracebacks`."""
        log = self.log(last_bytes=1 << 30)
        found = set(_TRACEBACK.findall(log)) if "Traceback" in log else set()
        _tracebacks.extend(sorted(found - self._tracebacks))
        self._tracebacks |= found

    def state(self) -> dict[str, Any]:
        """Returns the supervisor's state file. Much faster than the command."""
        state = json.loads((self.run_dir / self.name / "state.json").read_text())
        assert isinstance(state, dict)
        return state

    @property
    def worker_pid(self) -> int:
        return int(wait_until(lambda: self.state()["worker_pid"], "a worker"))

    @property
    def supervisor_pid(self) -> int:
        return int(self.state()["supervisor_pid"])

    @property
    def fault_file(self) -> Path:
        """The file with the point at which the worker kills itself, if CKPTFS_FAULTS=1 (tests.support.faults)."""
        return self.run_dir / self.name / "index" / "fault"

    def kill_worker(self) -> int:
        """Kills the worker with SIGKILL; returns its pid. Does not wait for the next worker (see `wait_new_worker`)."""
        pid = self.worker_pid
        os.kill(pid, signal.SIGKILL)
        return pid

    def wait_new_worker(self, old_pid: int) -> int:
        """Waits until the filesystem answers again; returns the pid of the worker that replaced `old_pid`."""
        os.statvfs(self.path)
        return int(
            wait_until(
                lambda: (pid := self.state()["worker_pid"]) and pid != old_pid and pid,
                f"a worker after {old_pid}",
            )
        )

    def kill_supervisor(self) -> int:
        """Kills the supervisor with SIGKILL, waits until it has exited and returns its pid."""
        pid = self.supervisor_pid
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not pid_alive(pid), f"the end of supervisor {pid}")
        return pid

    def umount(self, discard: bool = True) -> None:
        """Runs `ckptfs umount`, which fails if the mount is busy. Keeps the arena unless `discard` is set."""
        self.cli("umount", str(self.path), *(("--discard",) if discard else ()))

    def answers(self) -> bool:
        """Returns whether the path is mounted and the filesystem answers."""
        try:
            os.statvfs(self.path)
        except OSError:
            return False
        return os.path.ismount(self.path)

    def abort(self) -> None:
        """Kills the daemons, which ends every request that hangs in the kernel. Called by the guard thread."""
        detach(str(self.path))
        for pid in {*self.first_pids, *self.pids()}:
            kill_pid(pid)

    def pids(self) -> list[int]:
        """Returns the processes of this mount, identified by their private directory and not by name."""
        return pids_carrying(str(self.run_dir))

    def close(self) -> None:
        """Removes the mount in any state within DEADLINE_S."""
        if self.closed:
            return
        self.closed = True
        deadline = time.monotonic() + DEADLINE_S
        if mounts_under(self.path) or self.pids():
            self.cli(
                "umount", str(self.path), "--force", "--discard", check=False, timeout=UMOUNT_S
            )
        self.collect_tracebacks()
        daemon_logs.release(self.base)
        _take_apart(self.base, self.path, deadline)
        if self in _live:
            _live.remove(self)


def _take_apart(base: Path, mountpoint: Path | None, deadline: float) -> None:
    """Detaches mounts, kills processes by pid and removes files of one base directory."""
    directories = [base] if mountpoint is None else [mountpoint, base]
    while True:
        mounts = [point for each in directories for point, _ in mounts_under(each)]
        pids = pids_carrying(str(base / "run"))
        if not mounts and not pids:
            break
        for point in reversed(mounts):
            detach(point)
        for pid in pids:
            kill_pid(pid)
        if time.monotonic() > deadline:
            raise AssertionError(f"left behind: mounts {mounts}, processes {pids}")
        time.sleep(0.02)
    shutil.rmtree(base, ignore_errors=True)
    if mountpoint is not None and mountpoint.exists():
        mountpoint.rmdir()


def take_tracebacks() -> list[str]:
    """Returns the tracebacks that daemons have logged since the last call."""
    for mount in _live:
        mount.collect_tracebacks()
    found, _tracebacks[:] = _tracebacks.copy(), []
    return found


def abort_all() -> None:
    """Kills the daemons of all mounts of this process. Called by the guard thread."""
    for mount in _live.copy():
        mount.abort()


def close_all() -> list[str]:
    """Closes all remaining mounts; returns their descriptions."""
    left = [f"{mount.name} at {mount.path}" for mount in _live.copy()]
    for mount in _live.copy():
        mount.close()
    if _session_base is not None:
        left += [point for point, _ in mounts_under(_session_base)]
        _take_apart(_session_base, None, time.monotonic() + DEADLINE_S)
    return left


def close_stale() -> None:
    """Cleans up after killed test runs: removes base directories whose process no longer exists."""
    for base in Path(tempfile.gettempdir()).glob(f"{BASE_PREFIX}*-*"):
        pid = base.name.removeprefix(BASE_PREFIX).split("-")[0]
        if pid.isdigit() and not pid_alive(int(pid)) and base.stat().st_uid == os.geteuid():
            for number in [*base.glob("*"), base]:
                _take_apart(number, None, time.monotonic() + DEADLINE_S)


class Guard:
    """Frees a test that hangs inside the kernel.

    A process that waits for a FUSE reply only reacts to SIGKILL, so a timeout by signal has no effect. Instead, the
    guard's thread kills the daemons. The waiting call then returns ENOTCONN and the test fails.
    """

    def __init__(self) -> None:
        self._deadline: float | None = None
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="mount-guard", daemon=True).start()

    def set(self, timeout_s: float | None) -> None:
        """Starts a countdown; None stops it."""
        with self._changed:
            self._deadline = None if timeout_s is None else time.monotonic() + timeout_s
            self._changed.notify()

    def _run(self) -> None:
        while True:
            with self._changed:
                left = None if self._deadline is None else self._deadline - time.monotonic()
                if left is None or left > 0:
                    self._changed.wait(left)
                    continue
                self._deadline = None
            print("\nguard: test hangs, ending the daemons of its mounts", file=sys.__stderr__)
            abort_all()
