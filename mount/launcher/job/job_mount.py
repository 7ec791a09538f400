"""Mounts for a job, whatever an earlier start has left behind.

Invariant: files of an earlier start that the object store lacks are uploaded if that undoes no later work
(mount.launcher.job.earlier_start), and otherwise kept under another name.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fs.errors import STORE_CHANGED, STORE_OWNED, CkptfsError
from fs.storage.base import ObjectStore
from mount.cli.output import say, say_warnings
from mount.config import active
from mount.config.loader import LoadedSettings
from mount.config.settings import JOIN_ADVICE, ConfigError
from mount.launcher.job import ending
from mount.launcher.job.claim import JobClaim, release
from mount.launcher.job.meeting import pauses
from mount.launcher.job.places import state_directory
from mount.launcher.job.processes import JobError, pause_start, run_ckptfs
from mount.lifecycle import MountBusy, discard_arena
from mount.system import fuse_device, mounts
from mount.system.run_dir import RunDir

CLAIM_S = 130.0  # a little longer than fs.storage.ownership.EXPIRED_S
RETRY_S = 5.0
MARK = "job"  # a file in the run directory: `ckptfs run` has made this mount


class JobMount:
    """The mount *run* at *path*. *options*: of `ckptfs mount`. *claim*: on the first node of a Slurm job."""

    def __init__(
        self,
        run: RunDir,
        path: Path,
        loaded: LoadedSettings,
        options: Sequence[str],
        claim: JobClaim | None,
    ) -> None:
        self.run = run
        self.path = path
        self.settings = loaded.settings
        self.uploads = bool(self.settings.durable) and not self.settings.read_only
        self._claim = claim
        self._options = [*options, "--name", run.name, "--json"]
        if "metrics" not in loaded.origins:
            self._options += ["--metrics", ""]  # jobs share nodes
        self._env = dict(os.environ)
        if "stop_grace_s" not in loaded.origins:
            # if Slurm signals all processes, the daemon must outlast the command's last save
            self._env["CKPTFS_STOP_GRACE_S"] = str(
                min(86_400, max(10, self.settings.umount_drain_s))
            )
        self._is_new_directory = False
        self._busy_fd: int | None = None

    def require_free_name(self) -> None:
        """Raises MountBusy if `ckptfs mount` has used the name. Such files must not be erased."""
        run = self.run
        if (run.has_data() or run.is_live()) and not (run.path / MARK).exists():
            raise MountBusy(f"{run.name}: the name of a mount without a job; choose another --name")

    def clear(self, *, in_cluster: bool) -> None:
        """Removes the mount of an earlier start. Its files stay for this one if it can use them. Raises CkptfsError."""
        run = self.run
        ending.unmount(run)
        try:
            before = active.read(run).settings
            is_usable = before.durable == self.settings.durable and not (
                before.cluster or in_cluster
            )
        except ConfigError:
            is_usable = False
        if not (is_usable and run.has_data()):
            self._start_empty()
        elif self.uploads and (directory := self.settings.store_directory):
            from mount.launcher.job.earlier_start import catch_up  # slow to import

            if reason := catch_up(run, str(directory)):
                self._start_empty(reason)

    def _start_empty(self, reason: str = "") -> None:
        if ending.erase_if_uploaded(self.run):
            return
        from mount.launcher.job.earlier_start import UNSAVED, keep_only_unsaved  # slow to import

        # First the new name: no later start may use what is left after an interruption.
        aside = RunDir(ending.set_aside(self.run), self.run.path.parent)
        with contextlib.suppress(CkptfsError, OSError):  # then all files stay
            directory = active.read(aside).settings.store_directory
            if directory and not keep_only_unsaved(aside, str(directory)):
                discard_arena(aside)
                return
        text = "an earlier start has left files that may not be uploaded"
        text += f" in {aside.arena / UNSAVED}" if (aside.arena / UNSAVED).exists() else ""
        text += f", but {reason}" if reason else ""
        remedy = f"to free their memory: ckptfs umount {aside.name} --discard --force"
        say_warnings([f"{text}; the job resumes from the object store; {remedy}"])

    @property
    def is_always_cluster(self) -> bool:
        """Whether it has settings for a cluster. A single node is then a cluster by itself."""
        return not self.settings.read_only and (
            any(key == "cluster" for key, _ in self.settings.missing())
            or self.settings.port is not None
            or bool(self.settings.etcd_quota)
        )

    def mount_alone(self) -> None:
        """Mounts for a job on one node."""
        self.clear(in_cluster=self.is_always_cluster)
        self.mount(*(["--new-cluster", *self.node_options()] if self.is_always_cluster else []))

    def node_options(self) -> list[str]:
        """Returns the options of a node that shares its machine with those of other jobs."""
        return [
            "--port",
            str(self.settings.port or 0),
            "--state-dir",
            str(state_directory(self.run)),
        ]

    def mount(self, *options: str) -> dict[str, Any]:
        """Returns the result of `ckptfs mount --json`. Waits for the claim of a dead job to expire. Raises JobError."""
        if not self.path.exists():
            self.path.mkdir(mode=0o700, parents=True)
            self._is_new_directory = True
        status, result = self._try(*options)
        if result.get("code") == STORE_CHANGED:
            self._start_empty()
            status, result = self._try(*options)
        if result.get("code") == STORE_OWNED and self._claim and self._claim.is_of_earlier_start():
            self._start_empty()
            status, result = self._try(*options, "--take-over")
        if result.get("code") == STORE_OWNED:
            say(f"ckptfs: waiting up to {CLAIM_S:.0f} s: {result['error']}", err=True)
        for _ in pauses(CLAIM_S):
            if result.get("code") == STORE_CHANGED:
                self._start_empty()
            elif result.get("code") == STORE_OWNED:
                pause_start(RETRY_S)
            else:
                break
            status, result = self._try(*options)
        if status:
            raise JobError(result.get("error", f"cannot mount; see {self.run.log}"), max(1, status))
        # after SIGTERM, the supervisor unmounts as soon as the mount is not in use
        self._busy_fd = os.open(self.path, os.O_PATH)
        if self._claim is not None:
            self._claim.record()
        return result

    def _try(self, *options: str) -> tuple[int, dict[str, Any]]:
        self.run.make()
        (self.run.path / MARK).touch(mode=0o600)
        status, output = run_ckptfs(["mount", str(self.path), *options, *self._options], self._env)
        try:
            return status, dict(json.loads(output.replace(JOIN_ADVICE, "")))  # not for jobs
        except ValueError:
            return status or 1, {}

    def revoke_token(self) -> None:
        """Lets no further node join. Raises JobError after a signal."""
        if run_ckptfs(["token", str(self.path), "--revoke"], self._env)[0]:
            say_warnings(
                [f"the job's token is still valid; run: ckptfs token {self.run.name} --revoke"]
            )

    @property
    def is_mounted(self) -> bool:
        """Whether `mount` has succeeded."""
        return self._busy_fd is not None

    def is_deleted(self) -> bool:
        """Returns whether another program has deleted the files of the running mount."""
        return not (self.run.has_data() and (self.run.path / "lock").exists())

    def close_deleted(self) -> None:
        """Unmounts without the run directory. The supervisor then exits. Raises CkptfsError, OSError."""
        if self._busy_fd is not None:
            os.close(self._busy_fd)
        if mounts.mount_at(str(self.path)) is not None:
            fuse_device.unmount_own(self.run.name, str(self.path), even_if_busy=True)
        if self._is_new_directory:
            self.path.rmdir()

    def close(self, *, erase: bool, owned: ObjectStore | None = None) -> None:
        """Unmounts. *owned*: the store, if no other node of the job uses it any more. Raises CkptfsError."""
        if self._busy_fd is not None:
            os.close(self._busy_fd)
        ending.unmount(self.run)
        if owned is not None:
            release(owned, self.run)
        if erase or not self.run.has_data():
            ending.erase(self.run)
        if erase and self.is_mounted and self._claim is not None:
            self._claim.forget()
        if self._is_new_directory:
            with contextlib.suppress(OSError):
                self.path.rmdir()
