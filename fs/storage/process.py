"""Identifies a process in the records of a store."""

import os

import msgspec


class Process(msgspec.Struct, frozen=True):
    """Identifies a process, so that other processes on its machine can check whether it still runs."""

    boot_id: str
    pid_namespace: str
    pid: int
    started: str

    @classmethod
    def of(cls, pid: int) -> Process:
        """Describes the running process *pid*."""
        with open("/proc/sys/kernel/random/boot_id") as file:
            boot_id = file.read().strip()
        return cls(boot_id, os.readlink("/proc/self/ns/pid"), pid, _start_time(pid))

    def is_visible_from(self, other: Process) -> bool:
        """Returns whether *other* is on the same machine and in the same PID namespace."""
        return (self.boot_id, self.pid_namespace) == (other.boot_id, other.pid_namespace)

    def is_running(self) -> bool:
        """Returns whether it still runs. Only valid if `is_visible_from` this process."""
        return _start_time(self.pid) == self.started

    def has_ended_for(self, other: Process) -> bool:
        """Returns whether the calling process *other* can prove that it has ended."""
        if not self.is_visible_from(other):
            return False
        try:
            os.kill(self.pid, 0)
        except ProcessLookupError:
            return True
        except PermissionError, OverflowError:
            return False  # hidepid hides the processes of other users
        return not self.is_running()


def _start_time(pid: int) -> str:
    """Returns the start time of a process in ticks since boot; "" if it does not exist or is a zombie."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return ""
    return "" if fields[0] == "Z" else fields[19]
