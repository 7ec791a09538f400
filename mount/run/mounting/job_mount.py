"""Mounts and unmounts for a job.

Invariant: files of an earlier start that the object store lacks are used again (mount.run.mounting.node_start), or
kept under another name (mount.run.leftovers.leftovers).
"""

import contextlib
import json
import math
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from fs import presence
from fs.errors import STORE_CHANGED, STORE_OWNED, CkptfsError
from fs.safety_times import CLAIM_S, LOOK_S
from fs.storage.base import ObjectStore
from mount.config import active
from mount.config.loader import LoadedSettings
from mount.config.patience import patience_of
from mount.config.settings import JOIN_ADVICE, ConfigError, Settings
from mount.console.output import say
from mount.lifecycle import MountBusy, check_device, prepare_mountpoint
from mount.protocol.calls import ask_worker
from mount.protocol.requests import NodesRequest
from mount.run.claiming.claim import JobClaim, place_of, release
from mount.run.leftovers.leftovers import retire
from mount.run.node import unmounting
from mount.run.node.job_mark import JobMark
from mount.run.node.places import state_directory
from mount.run.node.processes import POLL_S, JobError, is_interrupted, pause_start, run_ckptfs
from mount.run.node.start_waits import NOTICE_S, WaitNotice
from mount.system import fuse_device, mounts
from mount.system.run_dir import RunDir
from mount.system.shared_state import BOARD_FILE, FENCE_FILE, OWNERS_FILE
from mount.system.small_files import replace_text

RETRY_S = 5.0
Look = Callable[[], None]


class MountFailed(JobError):
    """`ckptfs mount` has failed."""


class JobMount:
    """The mount *run* at *path*. *options*: of `ckptfs mount`. *claim*: if it uploads.

    `is_warm`: it continues with the files of an earlier start. `store`: None unless it uploads.
    """

    def __init__(
        self,
        run: RunDir,
        path: Path,
        loaded: LoadedSettings,
        options: Sequence[str],
        claim: JobClaim | None,
        *,
        mark: JobMark,
        command: Sequence[str],
    ) -> None:
        self.mark = mark
        self.command = command
        self.run = run
        self.path = path
        self.settings = loaded.settings
        self.patience = patience_of(loaded.settings, loaded.origins, is_job=True)
        self.uploads = bool(self.settings.durable) and not self.settings.read_only
        self.claim = claim
        self.store = claim.store if claim else None
        self.takes_over = "--take-over" in options
        self.is_warm = False
        self._is_cluster = False
        self._board = ""  # the text of BOARD_FILE
        self._options = [*options, "--name", run.name, "--json"]
        if "metrics" not in loaded.origins:
            self._options += ["--metrics", ""]  # jobs share nodes
        self._env = dict(os.environ)
        self._is_new_directory = False
        self._busy_fd: int | None = None

    def require_free_name(self) -> None:
        """Raises MountBusy if `ckptfs mount` has used the name. Such files must not be erased."""
        run = self.run
        if (run.has_data() or run.is_live()) and not run.is_of_job():
            raise MountBusy(f"{run.name}: the name of a mount without a job; choose another --name")

    def earlier_settings(self) -> Settings | None:
        """Returns the settings of the earlier start whose files this node has, if it had the same store."""
        with contextlib.suppress(ConfigError):
            before = active.read(self.run).settings
            if self.run.has_data() and before.durable == self.settings.durable:
                return before
        return None

    def catch_up(self) -> str:
        """Prepares the files of an earlier mount without a cluster. Returns why they cannot be used, or ""."""
        if self.claim is None:
            return ""
        from mount.run.restart.earlier_start import catch_up  # slow to import

        return catch_up(self.run, self.claim.store, self.command)

    def start_empty(self, reason: str = "") -> None:
        """Gives up the files of an earlier start, except for only copies. Raises CkptfsError."""
        self.is_warm = False
        retire(self.run, reason)

    @property
    def is_always_cluster(self) -> bool:
        """Whether it has settings for a cluster. A single node is then a cluster by itself."""
        return not self.settings.read_only and (
            any(key == "cluster" for key, _ in self.settings.missing())
            or self.settings.port is not None
            or bool(self.settings.etcd_quota)
        )

    def mount_lone(self, *options: str) -> None:
        """Mounts without a cluster. Raises JobError."""
        self.is_warm, self._is_cluster = self.uploads and self.run.has_data(), False
        self._mount(options)
        self.record_claim("", {"": place_of(self.run)})

    def use_board(self, session: str, place: str) -> None:
        """Names the board through which the nodes of this start admit each other. Call it before the mount."""
        self._board = f"{session} {place}"

    def found(self, node: str, owner_id: str = "") -> str:
        """Creates a cluster, and returns its address. *owner_id*: for an empty arena. Raises JobError."""
        return str(self._mount_node(node, ["--new-cluster"], owner_id)["join"])

    def join(self, node: str, invitation: str, look: Look) -> None:
        """Joins at the address in an invitation. Raises JobError.

        *look*: is called during a long wait, and raises if the cluster will never answer.
        """
        self._mount_node(node, ["--join", invitation], look=look)

    def join_late(self, node: str, invitation: str, look: Look) -> None:
        """Joins a running job with an empty arena. Raises CkptfsError."""
        unmounting.unmount(self.run)
        self.start_empty()
        self.join(node, invitation, look)
        self.record_claim("", {node: place_of(self.run)})

    def record_claim(self, owner_id: str, places: dict[str, str]) -> None:
        """Notes how the next start can tell that this one has ended (JobClaim.record)."""
        if self.claim is None:
            return
        addresses = {}
        if self.is_mounted and self._is_cluster:
            with contextlib.suppress(CkptfsError):
                nodes = ask_worker(self.run, NodesRequest()).status["nodes"]
                addresses = {name: node["address"] for name, node in nodes.items()}
        self.claim.record(owner_id, places, addresses)

    def _mount_node(
        self, node: str, how: list[str], owner_id: str = "", look: Look | None = None
    ) -> dict[str, Any]:
        self._is_cluster = True
        options = [*how, *(["--node", node] if node else [])]
        # it shares its machine with the nodes of other jobs
        options += ["--port", str(self.settings.port or 0)]
        return self._mount(
            [*options, "--state-dir", str(state_directory(self.run))], owner_id, look
        )

    def _mount(
        self, options: Sequence[str], owner_id: str = "", look: Look | None = None
    ) -> dict[str, Any]:
        """Returns the result of `ckptfs mount --json`. Waits if another job has just claimed the store."""
        # the mount of a killed job stays if the site has erased its RAM
        if not (mounts.is_dead(str(self.path)) or presence.exists(self.path)):
            self.path.mkdir(mode=0o700, parents=True)
            self._is_new_directory = True
        status, result = self._try(options, owner_id, look)
        if result.get("code") == STORE_OWNED:
            hint = self.claim.hint if self.claim else ""
            say(f"ckptfs: waiting up to {CLAIM_S:.0f} s: {result['error']}{hint}", err=True)
        # attempts, not seconds: each may have waited for the store
        for _ in range(0 if self.is_warm and self._is_cluster else math.ceil(CLAIM_S / RETRY_S)):
            if result.get("code") == STORE_CHANGED:
                self.start_empty()
            elif result.get("code") == STORE_OWNED:
                pause_start(RETRY_S)
            else:
                break
            status, result = self._try(options, owner_id, look)
        if status:
            error = result.get("error", f"cannot mount; see {self.run.log}")
            raise MountFailed(error, max(1, status))
        # `ckptfs umount` must find the mount in use, also between two saves
        self._busy_fd = os.open(self.path, os.O_PATH)
        return result

    def _make_run_directory(self) -> None:
        self.run.make()
        self.mark.write(self.run)
        (self.run.path / FENCE_FILE).unlink(missing_ok=True)
        if self._board:
            (self.run.path / BOARD_FILE).write_text(self._board, errors="surrogateescape")
        else:
            (self.run.path / BOARD_FILE).unlink(missing_ok=True)  # of an earlier start

    def _try(
        self, options: Sequence[str], owner_id: str = "", look: Look | None = None
    ) -> tuple[int, dict[str, Any]]:
        self._make_run_directory()
        if owner_id:
            replace_text(self.run.path / OWNERS_FILE, owner_id)
        notice, whom = WaitNotice(NOTICE_S), f"the mount of {self.settings.durable or self.path}"
        if "--join" in options:
            address = options[options.index("--join") + 1]
            whom += f", which needs the node at {address} (a firewall must not block it)"
        whom += f"; see {self.run.log}"
        arguments = ["mount", str(self.path), *self._options, *options]
        looked_s = time.monotonic()

        def on_waiting() -> None:
            nonlocal looked_s
            notice.update(whom)
            if look is not None and time.monotonic() > looked_s + LOOK_S:
                look()
                looked_s = time.monotonic()

        status, output = run_ckptfs(arguments, self._env, on_waiting)
        try:
            return status, dict(json.loads(output.replace(JOIN_ADVICE, "")))  # not for jobs
        except ValueError:
            return status or 1, {}

    def require_mountable(self, *, in_cluster: bool) -> None:
        """Raises CkptfsError if this machine or the options would also fail a mount without earlier files."""
        from mount.forming import own_address  # slow to import

        check_device()
        prepare_mountpoint(str(self.path), "--nonempty" in self._options)
        status, result = self._try(["--dry-run", *(["--new-cluster"] if in_cluster else [])])
        if status:
            raise MountFailed(result.get("error", "cannot mount"), max(1, status))
        if in_cluster:
            own_address.choose(own_address.chosen_host(self.settings), self.settings.port or 0, [])

    @property
    def is_mounted(self) -> bool:
        """Whether this start has a mount."""
        return self._busy_fd is not None

    def is_deleted(self) -> bool:
        """Returns whether another program has deleted the files of the running mount."""
        return not (self.run.has_data() and presence.exists(self.run.path / "lock"))

    def is_replaced(self) -> bool:
        """Returns whether another job has taken the store. After a pause, it waits until that is known."""
        notice = WaitNotice(NOTICE_S)
        while (successor := self.run.successor()) is None and self.run.is_live():
            notice.update("the store, to learn whether another job has started during a pause")
            if is_interrupted(POLL_S):
                break
        return bool(successor)

    def close_deleted(self) -> None:
        """Unmounts without the run directory. The supervisor then exits. Raises CkptfsError, OSError."""
        if self._busy_fd is not None:
            os.close(self._busy_fd)
        if mounts.mount_at(str(self.path)) is not None:
            fuse_device.unmount_own(self.run.name, str(self.path), even_if_busy=True)
        if self._is_new_directory:
            self.path.rmdir()

    def unmount(self) -> None:
        """Ends the mount. Its files stay. Raises CkptfsError."""
        if self._busy_fd is not None:
            os.close(self._busy_fd)
            self._busy_fd = None
        unmounting.unmount(self.run)

    def close(self, *, erase: bool, owned: ObjectStore | None = None) -> None:
        """Unmounts. *owned*: the store, if no other node of the job uses it any more. Raises CkptfsError."""
        self.unmount()
        if owned is not None:
            release(owned, self.run)
        if erase and self.claim is not None:
            self.claim.finish()
        if erase or not self.run.has_data():
            unmounting.erase(self.run)
        if self._is_new_directory:
            with contextlib.suppress(OSError):
                self.path.rmdir()
