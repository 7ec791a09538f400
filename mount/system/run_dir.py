"""The run directory of a mount, /run/ckptfs/NAME, and how to find mounts.

    <base>/<name>/   mode 0711 if root mounted it, so that all users can reach the control socket; otherwise 0700
      arena/         tmpfs (or a plain directory): data/<ino>
      index/         tmpfs (or a plain directory): index.sqlite
      lock           locked while the supervisor runs
      job            exists if `ckptfs run` has made this mount
      log config.json reload.json
      control.sock state.json mountpoint metrics.port    other users can open only these

Invariants:
- Only the lock shows whether a supervisor runs. state.json is valid only while the lock is held.
- The mount table does not prove which run directory a mount has, because every user can mount with any source. So the
  mount must belong to this user or to root. Its run directory must have the same owner, be directly below this owner's
  base directory, and name this mountpoint. It must have a supervisor exactly if the mount answers.
  In a container, paths and user numbers differ: there the running supervisor must name the mount's device number.
- Nobody can manage the mount of another user, not even root: this user could replace the files that the command uses.
"""

import contextlib
import fcntl
import os
import pwd
import re
import shlex
import socket
import stat
import struct
import time
from pathlib import Path
from typing import Literal

import msgspec

from fs import presence
from fs.errors import CkptfsError
from fs.mount_table import MountInfo
from mount.system import logind, mounts, namespaces
from mount.system.exit_status import EXIT_NO_MOUNT
from mount.system.fuse_device import SOURCE_PREFIX, source_of
from mount.system.shared_state import ASIDE as ASIDE
from mount.system.shared_state import FENCE_FILE
from mount.system.unix_socket import short_address

CONNECT_TIMEOUT_S = 10.0
EXIT_TIMEOUT_S = 2.0  # for the worker to exit after its supervisor was killed
COMMANDS_SUFFIX = "+commands"  # of the socket that `ckptfs csi` gives to pods
_PEER = struct.Struct("3i")  # struct ucred of unix(7): pid, uid, gid
_NAME = re.compile(r"[A-Za-z0-9._-]+")
State = Literal["mounted", "dead", "unmounted"]


class NoSuchMount(CkptfsError):
    """There is no such ckptfs mount."""

    exit_status = EXIT_NO_MOUNT


class SupervisorState(msgspec.Struct):
    """The contents of state.json, which the supervisor writes."""

    name: str
    mountpoint: str
    arena: str
    lane: str
    supervisor_pid: int
    worker_pid: int | None
    standby_pid: int | None
    worker_restarts: int


class _Details(msgspec.Struct):
    """A further part of state.json."""

    device: str
    problem: str = ""


def base_dir(uid: int | None = None) -> Path:
    """Returns the directory that contains all run directories of this user, whose number is *uid*."""
    if configured := os.environ.get("CKPTFS_RUN_DIR"):
        return Path(os.path.realpath(configured))
    return _default_base(os.getuid() if uid is None else uid)


def _default_base(uid: int) -> Path:
    return Path("/run/ckptfs") if uid == 0 else Path(f"/dev/shm/ckptfs-{uid}")


def is_valid_name(name: str) -> bool:
    """Returns whether a mount can have this name. It is also the name of its run directory."""
    return _NAME.fullmatch(name) is not None and name not in (".", "..")


def user_name(uid: int) -> str:
    """Returns the name of a user for sudo(8)."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"#{uid}"


def loopback_secret() -> Path:
    """Returns the file with the secret that this user's nodes without TLS share. CKPTFS_RUN_DIR does not change it."""
    return _default_base(os.getuid()) / "loopback.secret"


def default_name(mountpoint: str) -> str:
    """Derives the name of a mount from its path: "/mnt/ckpt" becomes "mnt-ckpt"."""
    return re.sub(r"[^A-Za-z0-9._-]", "_", mountpoint.strip("/").replace("/", "-"))[:64] or "root"


class RunDir:
    """The run directory of the mount called *name*. Raises CkptfsError for an invalid name."""

    def __init__(self, name: str, base: Path | None = None) -> None:
        if not is_valid_name(name):
            raise CkptfsError(f"invalid mount name {name!r}: use letters, digits, '.', '_' and '-'")
        self.name = name
        self.path = (base or base_dir()) / name
        self.arena = self.path / "arena"
        self.index = self.path / "index"
        self.log = self.path / "log"
        self.control = self.path / "control.sock"
        self.mountpoint_file = self.path / "mountpoint"
        self.job_mark = self.path / "job"
        self.top = "."  # the highest directory that this process sees, relative to the mount

    def local_path(self, relative: str) -> str:
        """Returns the path under which this process sees a path that is relative to the mount."""
        return os.path.join(self.mountpoint(), relative)

    def exists(self, relative: str) -> bool:
        return os.path.exists(self.local_path(relative))

    def read_start(self, relative: str, limit_bytes: int) -> bytes:
        """Reads a small file. Raises OSError."""
        with open(self.local_path(relative), "rb") as file:
            return file.read(limit_bytes)

    def read_link(self, relative: str) -> str:
        return os.readlink(self.local_path(relative))

    @property
    def hidden_mountpoint(self) -> Path:
        """Where the daemons see a mount that covers its store for the command of `ckptfs run`."""
        return self.path.parent.resolve() / ".jobs" / f"{self.name}.mount"

    def make(self) -> None:
        """Creates it. Raises CkptfsError if it has another owner or unrelated files."""
        base, mode = self.path.parent, 0o711 if os.getuid() == 0 else 0o700
        for path in (base, self.path):
            is_new = not presence.exists(path)
            path.mkdir(mode=mode, parents=True, exist_ok=True)
            if not _is_directory_of(os.getuid(), path):
                raise CkptfsError(
                    f"{path}: not a directory owned by {user_name(os.getuid())}: remove it, or set CKPTFS_RUN_DIR"
                )
            if is_new or path == _default_base(os.getuid()):
                path.chmod(mode)  # independent of the umask
        found = {path.name for path in self.path.iterdir()}
        if found - {self.log.name} and "lock" not in found:  # a failed mount leaves only its log
            raise CkptfsError(
                f"{self.path}: contains files that do not belong to ckptfs: choose another --name or CKPTFS_RUN_DIR"
            )
        self.path.chmod(mode)
        (self.path / "lock").touch(mode=0o600)  # first, because it marks the directory as ours
        for path in (self.arena, self.index):
            path.mkdir(mode=0o700, exist_ok=True)

    def lock(self) -> int | None:
        """Takes the lock. Returns its descriptor, or None if another process holds it."""
        path = self.path / "lock"
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        # errors: it is locked, or was just deleted by the process that held it
        with contextlib.suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(fd), path.stat()):
                return fd
        os.close(fd)
        return None

    def require_live(self, named: str) -> RunDir:
        """Raises NoSuchMount unless the supervisor runs. Returns self. *named*: the mount as the user wrote it."""
        if self.is_live():
            return self
        reason = "its supervisor has died" if self.state() == "dead" else "not mounted"
        raise NoSuchMount(f"{named}: {reason}; run `ckptfs mount` to mount it again")

    def is_live(self) -> bool:
        """Returns whether the supervisor runs."""
        if not presence.exists(self.path / "lock"):
            return False
        if not self.is_own():
            return self._is_listening()  # only the owner can open the lock
        fd = self.lock()
        if fd is None:
            return True
        os.close(fd)
        return False

    def _is_listening(self) -> bool:
        try:
            self._connect().close()
        except CkptfsError:
            return False
        return True

    def _connect(self) -> socket.socket:
        client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        client.settimeout(CONNECT_TIMEOUT_S)
        try:
            with short_address(self.control) as address:
                client.connect(address)
        except OSError as error:
            client.close()
            raise CkptfsError(f"{self.control}: {error.strerror or error}") from error
        return client

    def is_own(self) -> bool:
        """Returns whether it belongs to this user. Only the owner can manage a mount."""
        return _is_directory_of(os.getuid(), self.path)

    def require_own(self) -> RunDir:
        """Raises CkptfsError if it belongs to another user. Returns self."""
        if not self.is_own():
            raise _other_user_error(self.mountpoint(), self.path.stat().st_uid)
        return self

    def is_mounted_as(self, entry: mounts.MountEntry | None) -> bool:
        """Returns whether *entry* of the mount table is this mount, running or dead."""
        if entry is None or entry.kind != mounts.FUSE_TYPE or entry.source != source_of(self.name):
            return False
        owned = all(_is_directory_of(entry.owner, path) for path in (self.path.parent, self.path))
        if not owned or self.mountpoint() != entry.target:
            return False
        deadline_s = time.monotonic() + EXIT_TIMEOUT_S
        while not (self.is_live() or mounts.is_dead(entry.target)):
            if time.monotonic() > deadline_s:
                return False  # a mount with this name in another run directory
            time.sleep(0.02)
        return True

    def supervisor(self) -> SupervisorState | None:
        """Returns the state of the supervisor; None if it does not run."""
        if not self.is_live():
            return None
        try:
            return msgspec.json.decode(
                (self.path / "state.json").read_bytes(), type=SupervisorState
            )
        except OSError, msgspec.DecodeError:
            return None

    def problem(self) -> str:
        """Returns why the running supervisor has no worker that could answer, or ""."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            state = msgspec.json.decode((self.path / "state.json").read_bytes(), type=_Details)
            return state.problem if state.problem and self.is_live() else ""
        return ""

    def supervisor_pid(self) -> int:
        """Returns the supervisor's pid in this pid namespace, which state.json may not have. Raises CkptfsError."""
        with self._connect() as connection:
            # the pid of the process that listens; 0 if it is not visible here
            peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
        pid = int(_PEER.unpack(peer)[0])
        if pid == 0:
            raise CkptfsError(
                f"{self.mountpoint()}: its processes are in another container: run this command there"
            )
        return pid

    def has_data(self) -> bool:
        """Returns whether it contains files of a mount."""
        return presence.exists(self.index / "index.sqlite")

    def is_of_job(self) -> bool:
        """Returns whether `ckptfs run` has made it."""
        return os.path.exists(self.job_mark)

    def successor(self) -> str | None:
        """Returns who has taken the store from this job, or "". None: after a pause, the worker is asking the store."""
        with contextlib.suppress(OSError):
            return (self.path / FENCE_FILE).read_text(errors="replace") or None
        return ""

    def deleted_text(self) -> str:
        """Returns the message for a running mount whose run directory no longer exists."""
        text = f"{self.path}: deleted by another program, with all files that were not uploaded or replicated"
        if logind.may_delete(self.path, os.getuid()):
            return f"{text}; probably because {logind.CAUSE}: {logind.REMEDY}"
        return f"{text}; exempt it from clean-ups, or set CKPTFS_RUN_DIR"

    def mountpoint(self) -> str:
        """Returns the current or last mountpoint; "" if unknown."""
        try:
            return os.fsdecode(self.mountpoint_file.read_bytes())
        except OSError:
            return ""

    def state(self) -> State:
        """Returns whether it is mounted, dead (its supervisor was killed), or unmounted."""
        if self.is_live():
            return "mounted"
        target = self.mountpoint()
        return "dead" if self.is_mounted_as(mounts.mount_at(target)) else "unmounted"


class BindMount(RunDir):
    """A running mount, or one of its directories, at another path or in a container."""

    def __init__(self, name: str, base: Path, volume: MountInfo) -> None:
        super().__init__(name, base)
        self.top = volume.root.strip("/") or "."
        self._target = volume.target

    def local_path(self, relative: str) -> str:
        inside = os.path.relpath(f"/{relative}", f"/{self.top}")
        return os.path.normpath(os.path.join(self._target, inside))

    def mountpoint(self) -> str:
        return self._target

    def require_own(self) -> RunDir:
        """Returns the mount itself, whose settings refer to its own mountpoint."""
        super().require_own()
        return RunDir(self.name, self.path.parent)


class PodVolume(BindMount):
    """A mount as a pod sees it: one of its directories, and a socket of `ckptfs csi` for some commands."""

    def __init__(self, name: str, base: Path, volume: MountInfo) -> None:
        super().__init__(name, base, volume)
        self.control = base / f"{name}{COMMANDS_SUFFIX}"

    def is_live(self) -> bool:
        return True  # the plugin waits for a daemon, and reports if none starts

    def state(self) -> State:
        return "dead" if mounts.is_dead(self._target) else "mounted"


def _is_directory_of(uid: int, path: Path) -> bool:
    """Returns whether it is a directory of this user, not a symlink."""
    try:
        status = path.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == uid


def _other_user_error(target: str, uid: int) -> CkptfsError:
    user = user_name(uid)
    return CkptfsError(
        f"{target}: mounted by another user ({user}): run this command as that user: "
        f"sudo -u {shlex.quote(user)} ckptfs ..."
    )


def all_run_dirs() -> list[RunDir]:
    """Returns all run directories of this user."""
    base = base_dir()
    if not _is_directory_of(os.getuid(), base):
        return []
    names = [path.name for path in sorted(base.iterdir()) if is_valid_name(path.name)]
    found = [RunDir(name, base) for name in names]
    return [run for run in found if run.is_own() and presence.exists(run.path / "lock")]


def all_mounts() -> tuple[list[RunDir], list[str]]:
    """Returns all mounts that this user can access (own ones and root's), and the mountpoints of all others."""
    runs = {run.path: run for run in all_run_dirs()}
    others = []
    for entry in mounts.mounts():
        if entry.kind == mounts.FUSE_TYPE:
            try:
                run = _find_run_dir(entry)
            except CkptfsError:
                others.append(entry.target)
            else:
                known = runs.get(run.path)
                if known is None or mounts.mount_at(known.mountpoint()) is None:
                    runs[run.path] = run
    return list(runs.values()), others


def find(mountpoint: str) -> RunDir:
    """Finds a mount by its mountpoint (current or last) or by its name.

    Raises NoSuchMount; CkptfsError if it belongs to another user, or if several mounts match.
    """
    target = os.path.realpath(mountpoint) if not mounts.is_dead(mountpoint) else mountpoint
    target = os.path.abspath(target)
    entry = mounts.mount_at(target)
    found = {}
    if entry is not None and entry.kind == mounts.FUSE_TYPE:
        run = _find_run_dir(entry)
        found[run.path] = run
    is_mounted = bool(found)
    for run in all_run_dirs():
        if run.name == mountpoint or (not is_mounted and run.mountpoint() == target):
            found[run.path] = run
    if not found:
        raise NoSuchMount(f"{mountpoint}: no ckptfs mount; `ckptfs status` lists all mounts")
    if len(found) > 1:
        names = ", ".join(f"{run.name} ({run.mountpoint()})" for run in found.values())
        raise CkptfsError(
            f"{mountpoint}: matches several mounts: {names}: write one of these names, or an absolute path"
        )
    return next(iter(found.values()))


def find_live(mountpoint: str) -> RunDir:
    """Like `find`, but raises NoSuchMount if the mount is not running."""
    return find(mountpoint).require_live(mountpoint)


def find_containing(path: str) -> RunDir:
    """Like `find`, but also accepts a path inside of a mount. For commands that change nothing."""
    try:
        return find(path)
    except NoSuchMount:
        with contextlib.suppress(NoSuchMount):
            return find_by_path(path)[0]
        raise


def find_by_path(path: str) -> tuple[RunDir, str]:
    """Finds the running mount that contains *path*, and the path relative to it. Raises NoSuchMount.

    A symlink inside of a mount stands for itself. A symlink outside is followed.
    """
    try:
        return _find(path)
    except NoSuchMount:
        if not os.path.islink(path):
            raise
    return _find(os.path.realpath(path))


def _find(path: str) -> tuple[RunDir, str]:
    real = os.path.join(os.path.realpath(os.path.dirname(path) or "."), os.path.basename(path))
    real = os.path.normpath(real)
    best: mounts.MountEntry | None = None
    for entry in mounts.mounts():
        inside = real == entry.target or real.startswith(entry.target.rstrip("/") + "/")
        if inside and (best is None or len(entry.target) >= len(best.target)):
            best = entry
    if best is None or best.kind != mounts.FUSE_TYPE:
        raise NoSuchMount(f"{path}: not on a ckptfs mount")
    run = _find_run_dir(best).require_live(path)
    return run, os.path.normpath(os.path.join(run.top, os.path.relpath(real, best.target)))


def _find_run_dir(entry: mounts.MountEntry) -> RunDir:
    """Finds the run directory of a mount. Raises CkptfsError if none matches (see the invariants above)."""
    name, info = entry.source.removeprefix(SOURCE_PREFIX), mounts.info_at(entry.target)
    is_trusted = entry.owner in (0, os.getuid())
    if is_valid_name(name) and info is not None:
        for base in (base_dir(), _default_base(entry.owner)):
            run = RunDir(name, base)
            if is_trusted and info.root == "/" and run.is_mounted_as(entry):
                return run
            commands = base / f"{name}{COMMANDS_SUFFIX}"
            if entry.owner == 0 and os.path.exists(commands) and commands.is_socket():
                return PodVolume(name, base, info)
            if _serves(run, entry.owner, info.device):
                return BindMount(name, base, info)
    if not is_trusted and entry.owner != namespaces.true_identity().uid:
        raise _other_user_error(entry.target, entry.owner)
    default = _default_base(0) if entry.owner == 0 else "/dev/shm (Apptainer: /dev)"
    remedy = f"in a container, also bind {os.environ.get('CKPTFS_RUN_DIR') or default} into it"
    if logind.may_delete(base_dir(), entry.owner) and not os.path.exists(base_dir() / name):
        raise CkptfsError(
            f"{entry.target}: mounted with another CKPTFS_RUN_DIR ({remedy}), or its files are lost: {logind.CAUSE}; "
            f"if so, unmount with `fusermount3 -u`, and {logind.REMEDY}"
        )
    raise CkptfsError(
        f"{entry.target}: mounted with another CKPTFS_RUN_DIR: set the same one; {remedy}; in a pod, add the volume "
        "for commands (docs/kubernetes.md)"
    )


def _serves(run: RunDir, owner: int, device: str) -> bool:
    """Returns whether a supervisor of this user or of root serves *device*, which *owner* has mounted."""
    try:
        uids = {os.getuid()}
        if owner == 0:
            uids |= {
                0,
                os.stat("/proc/version").st_uid,
            }  # the number of the host's root in this namespace
        paths = run.path.parent, run.path
        if not any(all(_is_directory_of(uid, path) for path in paths) for uid in uids):
            return False
        state = msgspec.json.decode((run.path / "state.json").read_bytes(), type=_Details)
        return state.device == device and run.is_live()
    except OSError, msgspec.DecodeError:
        return False
