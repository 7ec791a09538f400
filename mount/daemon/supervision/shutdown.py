"""Stops a mount: lets the worker drain for a grace period, then unmounts or hands the mount over."""

from __future__ import annotations

import logging
import threading
import time

from mount.daemon.supervision.store_link import StoreLink
from mount.daemon.supervision.systemd import Notifier
from mount.daemon.supervision.worker_process import Worker
from mount.system import fuse_device

log = logging.getLogger("ckptfs.supervisor")

DRAIN_MARGIN_S = 0.5  # end of the grace period, for the worker to report
DRAIN_AGAIN_S = 1.0  # while the mount is still in use: when to drain newly written files
BRIEF_DRAIN_S = 5.0  # before a handover: the files stay, and a running job never lets a drain end
MIN_DETACHED_S = 1.0  # after the unmount, for processes that still have files open


class Shutdown:
    """The end of the mount *name* on *target*.

    If pods use the mount, the daemon is being replaced: *store* keeps the mount, and the node stays in its cluster.
    A store that is being replaced too has until the end of the grace period to return. Otherwise the node is leaving.
    """

    def __init__(self, name: str, target: str, systemd: Notifier, store: StoreLink) -> None:
        self.is_handed_over = False
        self._store = store
        self._is_drain_brief = False
        self._name = name
        self._target = target
        self._systemd = systemd
        self._grace_until_s: float | None = None  # after a stop signal: drain until then
        self._drain_again_s: float | None = None  # the mount is still in use
        self._stop_until_s: float | None = None  # unmounted, but maybe still in use

    @property
    def is_draining(self) -> bool:
        return self._grace_until_s is not None

    @property
    def is_detached(self) -> bool:
        return self._stop_until_s is not None

    def begin_drain(self, worker: Worker | None, grace_s: float) -> None:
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
            left_s = max(0.0, self._grace_until_s - time.monotonic() - DRAIN_MARGIN_S)
            self._is_drain_brief = self._store.is_needed
            if self._is_drain_brief:
                left_s = min(left_s, BRIEF_DRAIN_S)
            worker.send({"type": "drain", "timeout_s": left_s})

    def tick(self, now_s: float, worker: Worker | None, grace_s: float) -> bool:
        """Takes the steps that are due. Returns False if the supervisor has to exit."""
        if self.is_handed_over:
            return False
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
        if self._stop_until_s is not None:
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
