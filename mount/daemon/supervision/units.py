"""Gives a mount of root its place in systemd's shutdown, with transient units. Standard library only.

systemd stops units in the reverse order of their start, and knows nothing of the network or the directories that a
mount needs for its last uploads. A *stop unit* tells it:

    mounted by                 daemons run in      the stop unit
    a service, --foreground    that service        holds back the store's filesystem until that service has stopped
    a login, or /etc/fstab     a scope of theirs   stops after jobs and logins, and before the network and the store's
    any other unit             that unit           filesystem. It sends SHUTDOWN_SIGNAL, and waits for the supervisor

Invariants:
- A stop unit only orders. It starts no other unit, and the end of the network or of the store's filesystem alone does
  not stop the mount.
- It ends by itself when its supervisor has exited.
"""

import os
import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePath

from fs.mount_table import mount_unit
from mount.daemon.supervision.signals import SHUTDOWN_SIGNAL

ANSWER_TIMEOUT_S = 5.0
STOP_TIMEOUT = "25min"  # after 30 min, systemd reboots by force
# Services that use network filesystems start after remote-fs.target, and logins after systemd-user-sessions.
USERS = ("remote-fs.target", "systemd-user-sessions.service", "kubelet.service")


def own_unit() -> str:
    """Returns the system unit of this process; "" unless it is root's, and systemd runs this PID namespace."""
    try:
        if os.getuid() or Path("/proc/1/comm").read_text() != "systemd\n":
            return ""
        if os.readlink("/proc/1/ns/mnt") != os.readlink("/proc/self/ns/mnt"):
            return ""  # systemd does not see the mount
        return unit_in(Path("/proc/self/cgroup").read_text())
    except OSError:
        return ""


def unit_in(cgroups: str) -> str:
    """Returns the system unit that the text of /proc/PID/cgroup names, or ""."""
    paths = dict(line.split(":", 2)[1:] for line in cgroups.splitlines())
    path = paths.get("name=systemd") or paths.get("", "")
    if re.search(r"/user@\d+\.service", path):
        return "user.slice"  # the units below belong to the user's own systemd
    # in a container without a cgroup namespace, the path begins with the container's unit on the host
    units = re.findall(r"/_?([^/]+\.(?:service|scope|mount))(?=/|$)", path)
    return str(units[-1]) if units else ""


def mounts_above(directories: Iterable[str]) -> list[str]:
    """Returns the units of all filesystems that may hold these directories, also of those that are not mounted yet."""
    paths = {
        PurePath(form(each)) for each in directories for form in (os.path.abspath, os.path.realpath)
    }
    names = {mount_unit(str(above)) for path in paths for above in (path, *path.parents)}
    return sorted(name for name in names if len(name) < 256)


def is_shutting_down() -> bool:
    """Returns whether systemd is shutting this machine down. Blocks."""
    return os.path.isdir("/run/systemd/system") and _ask("is-system-running") == "stopping"


class StopUnit:
    """The stop unit of the mount *name*, for a process in the unit *parent*. The mount needs *directories*.

    Its methods raise OSError.
    """

    def __init__(self, name: str, parent: str, directories: Iterable[str]) -> None:
        self._stem = f"ckptfs-{name[:64]}-{os.getpid()}"
        self._name = name
        self._parent = parent
        self._after = mounts_above(directories)

    def start_for_service(self) -> None:
        """Starts it for this process, which becomes the supervisor. At boot, waits for the store's filesystem."""
        if self._parent.endswith(".service") and not self._is_early(self._parent):
            order = {"After": self._after, "Before": [self._parent], "PartOf": [self._parent]}
            _run(self._command(order, f"exec {_wait_for(os.getpid())}"), timeout_s=None)

    def scope_command(self) -> list[str]:
        """Returns the words to put before the supervisor's command, so that the end of a login does not kill it."""
        if not re.fullmatch(r"session-.*\.scope|user\.slice|.*\.mount", self._parent):
            return []  # that unit may follow its processes, as with Type=forking, or limit them
        command = ["systemd-run", "--quiet", "--collect", "--scope"]
        _run([*command, "true"])
        return [*command, f"--unit={self._stem}.scope", f"--description=ckptfs {self._name}", "--"]

    def start(self, supervisor_pid: int) -> None:
        """Starts it for a supervisor in the background."""
        before = [*USERS]
        if self._parent.endswith(".mount") and not self._is_early(self._parent):
            before.append(self._parent)  # services that need this mount stop before that unit
        after = [*self._after, "network.target", f"{self._stem}.scope"]
        if self._parent.endswith(".scope") and not self._parent.startswith("session-"):
            after.append(self._parent)
        script = (
            f"trap 'kill -{SHUTDOWN_SIGNAL:d} {supervisor_pid}' TERM; "
            f"{_wait_for(supervisor_pid)} & until wait; do :; done"
        )
        # at boot, the network may start only after this mount
        _run(self._command({"After": after, "Before": before}, script, "--no-block"))

    def _is_early(self, unit: str) -> bool:
        """Returns whether a unit starts before ordinary services. A stop unit before it would make a cycle."""
        before = _ask("show", "--property=Before", "--value", "--", unit).split()
        return not {"local-fs.target", "sysinit.target"}.isdisjoint(before)

    def _command(self, order: dict[str, list[str]], script: str, *options: str) -> list[str]:
        properties = [
            f"{key}={' '.join(units)}".replace("\\", "\\\\") for key, units in order.items()
        ]
        properties += ["KillMode=mixed", f"TimeoutStopSec={STOP_TIMEOUT}"]
        return [
            *("systemd-run", "--quiet", "--collect", f"--unit={self._stem}-stop.service", *options),
            f"--description=Last uploads of ckptfs {self._name}",
            *(f"--property={each}" for each in properties),
            *("/bin/sh", "-c", script),
        ]


def _wait_for(pid: int) -> str:
    return f"tail --pid={pid} -f /dev/null"


def _run(command: Sequence[str], timeout_s: float | None = 6 * ANSWER_TIMEOUT_S) -> None:
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OSError("systemd does not answer") from None
    if done.returncode:
        raise OSError(f"systemd-run: {' '.join(done.stderr.split())}")


def _ask(*arguments: str) -> str:
    """Returns the output of systemctl; "" without an answer."""
    try:
        return subprocess.run(
            ["systemctl", *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=ANSWER_TIMEOUT_S,
            check=False,
        ).stdout.strip()
    except OSError, subprocess.TimeoutExpired:
        return ""
