"""One boot of a machine: namespaces, a host name, RAM, a disk for /var/lib, and the unit that mounts."""

import contextlib
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.cluster.healing import network, unit
from tests.support.waiting import DEADLINE_S, wait_until

MOUNTPOINT, CLOCK_FILE = "/run/mnt/ckpt", "/run/clock_ahead_s"
# The mountpoint is read-only, as the real unit makes it immutable. The script waits for the network.
BOOT = f"""
hostname "$1"
mount --bind "$2" /var/lib
mount -t tmpfs -o mode=755 ram /run
mount -t tmpfs ram /dev/shm
echo "$3" > /run/boot_id
echo "$4" > {CLOCK_FILE}
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
mkdir /run/mnt
mount -t tmpfs -o mode=755 root /run/mnt
mkdir {MOUNTPOINT}
mount -o remount,ro /run/mnt
shift 4
read -r _
exec "$@" < /dev/null
"""
NAMESPACES = "--net", "--mount", "--uts", "--pid", "--kill-child", "--mount-proc"


class Identity(NamedTuple):
    """What survives a reboot."""

    name: str
    address: str
    disk: Path
    ahead_s: int = 0  # of its clock; see launching.py


class Machine:
    def __init__(
        self, identity: Identity, command: Sequence[str], env: Mapping[str, str], log: Path
    ) -> None:
        self.identity, self.log = identity, log
        self.is_on = True
        self._stopped: set[int] = set()
        boot = "sh", "-ec", BOOT, "sh", identity.name, str(identity.disk), str(uuid.uuid4())
        boot += (str(identity.ahead_s),)
        with log.open("ab") as output:
            self._holder = subprocess.Popen(
                ["unshare", *NAMESPACES, *boot, sys.executable, "-IS", unit.__file__, *command],
                cwd="/",
                env=env,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            )
        children = Path(f"/proc/{self._holder.pid}/task/{self._holder.pid}/children")
        self.pid = int(wait_until(children.read_text, f"the first process of {identity.name}"))
        network.plug(self.pid, identity.address)
        with self._holder.stdin as start:
            start.write(b"\n")

    @property
    def runs(self) -> bool:
        return self.is_on and not self._stopped

    def has_mount(self) -> bool:
        """Returns whether ckptfs is in the table of mounts. It may be dead."""
        return self.is_on and f" {MOUNTPOINT} fuse" in Path(f"/proc/{self.pid}/mounts").read_text()

    def power_off(self) -> None:
        """Ends all processes. Unplug the machine first, or its kernel closes their connections."""
        self.is_on = False
        os.kill(self.pid, signal.SIGKILL)
        self._holder.wait(DEADLINE_S)

    def pause(self) -> None:
        while running := self.pids() - self._stopped:
            _signal(running, signal.SIGSTOP)
            self._stopped |= running

    def resume(self) -> None:
        _signal(self._stopped, signal.SIGCONT)
        self._stopped = set()

    def pids(self) -> set[int]:
        own, found = os.readlink(f"/proc/{self.pid}/ns/pid"), set()
        for entry in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{entry}/ns/pid") == own:
                    found.add(int(entry))
        return found


def _signal(pids: set[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
