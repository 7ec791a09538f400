"""The worker's part of an orderly stop: it makes umount(8) wait, and names the files that stay only in RAM.

Invariants:
- A file that a program may still be writing is never taken for closed.
- The names also go to the system log, because the mount's own log is in RAM.
"""

import contextlib
import json
import logging
import os
import subprocess
import syslog
from functools import partial
from pathlib import Path

import trio

from fs.fuse.callers import unmounts
from fs.fuse.takeover import OpenTable
from fs.threads import run_in_thread
from mount.control.handlers.drain import drain_before_exit, uploads_last
from mount.daemon.unstored_log import UnstoredLog
from mount.monitoring.system_log import say_lasting
from mount.node.node import Node
from mount.protocol.answers import DrainAnswer
from mount.system import isolated, mounts
from mount.system.run_dir import RunDir
from replicator.writeback.durability import SKIPPED

log = logging.getLogger("ckptfs.drain")

UNUSED_S, POLL_S = 1.0, 0.01  # the kernel frees a filesystem a moment after it has disconnected it


class LastDrain:
    """Drains the mount with the run directory *run_dir* at its end. *table*: its open files."""

    def __init__(self, node: Node, table: OpenTable, run_dir: Path) -> None:
        self._node = node
        self._table = table
        self._run = RunDir(run_dir.name, run_dir.parent)
        self._has_drained = False
        self._unstored = UnstoredLog(node, self._say)
        # exists for as long as any process uses the filesystem
        self._in_use: tuple[Path, int] | None = None
        if (info := mounts.info_at(self._run.mountpoint())) is not None:
            path = Path("/sys/class/bdi", info.device)
            with contextlib.suppress(FileNotFoundError):
                self._in_use = path, path.stat().st_ino
        self._closes_done = trio.Event()

    async def before_statfs(self, request: int) -> None:
        """Drains if umount(8) asks for the type of this filesystem, which is its only request.

        The answer "fuse" does not lead it to our helper, and the kernel tells a FUSE daemon of an unmount too late.
        """
        core = self._node.core
        settings = core.settings
        if core.resources.is_job or (settings.durable and not core.has_copies):
            return
        if not unmounts(core.kernel.calls.pid_of(request), self._run.mountpoint):
            return
        log.info("umount(8) waits for the remaining files")
        if core.has_copies:
            answer = await drain_before_exit(self._node, None)
            if not (answer.unsaved_count or answer.skipped_count):
                return
        # the supervisor's copy begins only when umount(8) has ended
        arguments = {
            "run_dir": str(self._run.path),
            "settings": {
                key: getattr(settings, key) for key in ("name", "log_format", "log_level")
            },
            "supervisor_pid": os.getpid(),
            "is_mounted": True,
        }
        command = isolated.command("mount.leftovers.reboots", json.dumps(arguments))
        with contextlib.suppress(OSError):
            await run_in_thread(partial(subprocess.call, command, stdin=subprocess.DEVNULL))

    async def finish_closes(self) -> None:
        """Executes the releases that the kernel has dropped at the unmount, as the last one after `umount --lazy`.

        After `umount --force`, programs still have their files open.
        """
        with trio.move_on_after(UNUSED_S if self._in_use and self._table.opens() else 0) as waiting:
            while self._may_be_in_use():  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        if not waiting.cancelled_caught:
            for fh, count in self._table.opens():
                for _ in range(count):
                    with contextlib.suppress(OSError):  # it is retried, or named in the log
                        await self._node.vfs.release(fh)
        self._closes_done.set()

    def _may_be_in_use(self) -> bool:
        if self._in_use is None:
            return True
        path, ino = self._in_use
        with contextlib.suppress(FileNotFoundError):
            return path.stat().st_ino == ino  # the next mount of any filesystem gets the same name
        return False

    async def drain(self, timeout_s: float | None, *, is_last: bool, is_unmounted: bool) -> int:
        """Drains for the supervisor, and returns the number of changes that are left. *is_last*: log them."""
        if not self._node.core.has_copies:
            return 0
        if is_last or not self._has_drained:
            limit = "as long as it advances" if timeout_s is None else f"at most {timeout_s:.0f} s"
            log.info("draining for %s%s", limit, "" if is_last else ", before the unmount")
        self._has_drained = True
        closes_done = self._closes_done if is_unmounted else None
        is_job = self._node.core.resources.is_job  # its launcher reports to the job's output
        async with contextlib.nullcontext() if is_job else self._unstored.following():
            answer = await drain_before_exit(self._node, timeout_s, closes_done)
        if is_last:
            await self._report(answer)
        return answer.unsaved_count

    async def _report(self, answer: DrainAnswer) -> None:
        if self._node.keeper is not None and uploads_last(self._node):
            for line in await self._node.keeper.undeleted():
                self._say(logging.WARNING, line, syslog.LOG_WARNING)
        for line in answer.rescue_lines():
            self._say(logging.WARNING, line, syslog.LOG_WARNING)
        safe = "durable" if self._node.cluster is None else "on other nodes"
        if not answer.unsaved_count:
            excluded = answer.skipped_count
            text = f", except files that rules exclude: {excluded}" if excluded else ""
            stored = "stored or " * bool(self._node.cluster and self._node.uploads)
            log.info("everything is %s%s%s", stored, safe, text)
            return
        lines = [
            f"not {safe}: {each.key} ({each.reason})"
            for each in answer.unsaved
            if each.state != SKIPPED
        ]
        lines.append(f"changes that exist only on this node: {answer.unsaved_count}")
        for line in lines:
            self._say(logging.WARNING, line, syslog.LOG_WARNING)

    def _say(self, level: int, line: str, priority: int = syslog.LOG_NOTICE) -> None:
        say_lasting(log, self._run, level, line, priority)
