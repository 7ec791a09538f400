"""Stops a mount: lets the worker drain for a grace period, then unmounts or hands the mount over.

Invariants:
- However the mount has ended, a last drain follows, unless a command of ckptfs takes care of the files.
- Only a `stop_grace_s` that the user has set, or a second signal, ends that drain while it advances. So does a
  shutdown that is running out of time, if the local disk has room for the files.
"""

import fcntl
import logging
import math
import os
import threading
import time
from pathlib import Path

from mount.daemon.supervision.store_link import StoreLink
from mount.daemon.supervision.systemd import Notifier
from mount.daemon.supervision.units import is_shutting_down
from mount.daemon.supervision.worker_process import Worker
from mount.system import disk_copy, fuse_device

log = logging.getLogger("ckptfs.supervisor")

DRAIN_MARGIN_S = 0.5  # end of the grace period, for the worker to report
DRAIN_AGAIN_S = 1.0  # while the mount is still in use: when to drain newly written files
BRIEF_DRAIN_S = 5.0  # before a handover: the files stay, and a running job never lets a drain end
MIN_DETACHED_S = 1.0  # after the unmount, for processes that still have files open
REPORT_S = 15.0  # after the time of the last drain, for the worker to name the files that are left
KILL_S = 90.0  # at a shutdown, systemd gives programs this long
# At a shutdown, uploads leave the remaining time to the local disk. Only root has a stop unit, which gets 25 min.
ROOT_UPLOADS_S, USER_UPLOADS_S = 900.0, 30.0


class Shutdown:
    """The end of the mount with the run directory *run_dir* on *target*.

    If pods use the mount, the daemon is being replaced: *store* keeps the mount, and the node stays in its cluster.
    A store that is being replaced too has until the end of the grace period to return. Otherwise the node is leaving.
    """

    def __init__(self, run_dir: Path, target: str, systemd: Notifier, store: StoreLink) -> None:
        self.is_handed_over = False
        self._store = store
        self._is_drain_brief = False
        self._run_dir = run_dir
        self._name = run_dir.name
        self._target = target
        self._systemd = systemd
        self._grace_until_s: float | None = None  # after a stop signal: drain until then
        self._drain_again_s: float | None = None  # the mount is still in use
        self._stop_until_s: float | None = None  # unmounted, but maybe still in use
        self._round_s = math.inf  # of one drain while the mount exists
        self._uploads_until_s = math.inf
        self._disk_from_s = math.inf
        self.is_in_last_drain = False
        self._is_unmounted = False  # the kernel has ended the connection

    @property
    def is_draining(self) -> bool:
        return self._grace_until_s is not None

    @property
    def is_detached(self) -> bool:
        return self._stop_until_s is not None

    def begin_drain(self, worker: Worker | None, grace_s: float, *, is_given: bool) -> None:
        """Handles the first stop signal. *is_given*: the user has set *grace_s*."""
        self._round_s = grace_s
        if is_given:
            self.limit_uploads(worker, grace_s)
        elif is_shutting_down():
            grace_s = KILL_S  # a job may save once more
            self._disk_from_s = time.monotonic() + (
                USER_UPLOADS_S if os.getuid() else ROOT_UPLOADS_S
            )
        if self.is_in_last_drain:
            return
        log.info("draining: copying files that have no other replica, then stopping")
        self._systemd.notify(
            "STOPPING=1", "STATUS=draining: copying files that have no other replica"
        )
        self._grace_until_s = time.monotonic() + grace_s
        self.drain(worker)

    def drain(self, worker: Worker | None) -> None:
        """Asks the worker to drain. Called again for each new worker."""
        if self._grace_until_s is None or self._stop_until_s is not None:
            return
        if worker is not None and worker.serving:
            left_s = min(self._round_s, self._grace_until_s - time.monotonic())
            left_s = max(0.0, left_s - DRAIN_MARGIN_S)
            self._is_drain_brief = self._store.is_needed
            if self._is_drain_brief:
                left_s = min(left_s, BRIEF_DRAIN_S)
            worker.send({"type": "drain", "timeout_s": left_s, "is_last": False})

    def limit_uploads(self, worker: Worker | None, timeout_s: float) -> None:
        """Ends the last drain after *timeout_s* from now, if not earlier."""
        self._uploads_until_s = min(self._uploads_until_s, time.monotonic() + timeout_s)
        if self.is_in_last_drain and worker is not None:
            self._ask_for_last_drain(worker)

    def begin_last_drain(self, worker: Worker | None, *, is_unmounted: bool) -> bool:
        """Lets the worker store the files that the mount has left. Returns whether the supervisor has to wait."""
        if self.is_handed_over or self._has_caretaker():
            return False
        if worker is None or not worker.serving:
            log.warning("no worker can upload the remaining files")
            return False
        self.is_in_last_drain, self._is_unmounted = True, is_unmounted
        self._systemd.notify("STOPPING=1", "STATUS=unmounted; storing the remaining files")
        self._ask_for_last_drain(worker)
        return True

    def _ask_for_last_drain(self, worker: Worker) -> None:
        left_s = max(0.0, self._uploads_until_s - time.monotonic())
        limit = {"timeout_s": min(left_s, 86400.0), "while_advancing": math.isinf(left_s)}
        worker.send({"type": "drain", "is_last": True, "is_unmounted": self._is_unmounted} | limit)

    def waits_for_disk(self) -> bool:
        """Returns whether the supervisor is the one to write the files to the disk, and asks systemd for the time."""
        self._systemd.notify(f"EXTEND_TIMEOUT_USEC={round(KILL_S * 1e6)}", "WATCHDOG=1")
        return not (self.is_handed_over or self._has_caretaker())

    def _has_caretaker(self) -> bool:
        """Returns whether a command that unmounts, or mounts again, has locked the run directory (mount.lifecycle)."""
        try:
            fd = os.open(self._run_dir, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            return isinstance(error, FileNotFoundError)  # deleted with all files
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            os.close(fd)
        return False

    def tick(self, now_s: float, worker: Worker | None, grace_s: float) -> bool:
        """Takes the steps that are due. Returns False if the mount, or its last drain, has ended."""
        if self.is_handed_over:
            return False
        if now_s > self._disk_from_s:
            self._disk_from_s = math.inf
            if disk_copy.has_room(self._run_dir):
                self._grace_until_s = now_s
                self.limit_uploads(worker, 0.0)
        if (self.is_draining or self.is_in_last_drain) and math.isinf(self._uploads_until_s):
            self._systemd.notify(f"EXTEND_TIMEOUT_USEC={round(KILL_S * 1e6)}")
        if self.is_in_last_drain:
            return now_s < self._uploads_until_s + REPORT_S and not self._has_caretaker()
        if self._drain_again_s is not None and now_s > self._drain_again_s:
            self._drain_again_s = None
            self.drain(worker)
        if self._grace_until_s is not None and now_s > self._grace_until_s:
            self.detach(grace_s)
        if self._stop_until_s is not None and now_s > self._stop_until_s:
            log.warning(
                "the mount is still in use at the end of the grace period; processes that use it now get errors"
            )
            return False
        return True

    def detach(self, grace_s: float) -> None:
        """Unmounts even if the mount is in use. The supervisor exits when it is unused, or after the grace period."""
        if self._stop_until_s is not None or self.is_in_last_drain:
            return
        log.info("stopping")
        self._systemd.notify("STOPPING=1", "STATUS=unmounting")
        now_s = time.monotonic()
        if self._grace_until_s is None:
            self._stop_until_s = now_s + grace_s
        else:
            self._stop_until_s = max(self._grace_until_s, now_s + MIN_DETACHED_S)
        self.unmount()

    def disconnect(self) -> None:
        """Lets the supervisor of a detached mount exit soon, also if the mount is still in use."""
        self._stop_until_s = time.monotonic() + MIN_DETACHED_S

    def abort(self, timeout_s: float) -> None:
        """Unmounts after a failed start. The supervisor exits after *timeout_s* at the latest."""
        self._stop_until_s = time.monotonic() + timeout_s
        self.unmount()

    def unmount(self, *, even_if_busy: bool = True) -> None:
        if self.is_in_last_drain:
            return  # the answer to an earlier drain; the mountpoint may have another mount by now
        if self.is_handed_over or self._store.hand_over():
            self.is_handed_over = True
            return
        if (self._store.is_needed or self._is_drain_brief) and not even_if_busy:
            self._drain_again_s = time.monotonic() + DRAIN_AGAIN_S
            return

        def unmount() -> None:
            if not fuse_device.unmount_own(self._name, self._target, even_if_busy=even_if_busy):
                self._drain_again_s = time.monotonic() + DRAIN_AGAIN_S

        # in a thread: unmounting may need the worker, and the worker needs the supervisor
        try:
            threading.Thread(target=unmount, daemon=True).start()
        except RuntimeError as error:
            log.error("cannot unmount: %s; trying again", error)
            self._drain_again_s = time.monotonic() + DRAIN_AGAIN_S
