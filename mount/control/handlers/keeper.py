"""The commands that concern the last safe checkpoint, and its part of the status. The keeper executes them.

Invariants:
- `wait` that succeeds, and the `umount` of the last node, tell the keeper that the user has finished.
- No command waits for a keeper that cannot be reached for longer than its own time limit.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import trio

from fs.checkpoints.keeping.records import KeeperNotes, OpenWriter
from fs.checkpoints.names import has_weights_suffix, is_log, recognise
from fs.errors import CkptfsError
from fs.policy.keeping.keeper import Keeper
from fs.policy.keeping.local_site import OwnFiles
from fs.policy.rules import Policy
from mount.control.client import Answer, Request, UnsavedReport
from mount.control.handlers.files import key_of
from mount.control.permissions import HIDDEN, caller, visible
from mount.control.server import Job

POLL_S = 0.1
ACCEPT_S, HELD_S, BRING_BACK_S = 5.0, 2.0, 120.0
SHOWN_S = 86_400.0  # a recovery is a warning for as long as its files are kept
MARK_S = 0.5  # the mark of a closed file disappears within this time
MAX_WARNINGS, MAX_LISTED = 3, 20


class KeeperCommands:
    """Handlers for a single mount. *keeper*: None without an object store. *recovery_s*: the longest wait for one."""

    def __init__(
        self, own: OwnFiles, policy: Policy, keeper: Keeper | None, recovery_s: float
    ) -> None:
        self._own = own
        self._policy = policy
        self._keeper = keeper
        self._recovery_s = recovery_s

    # overridden in a cluster

    @property
    def notes(self) -> KeeperNotes:
        return KeeperNotes() if self._keeper is None else self._keeper.book.notes

    async def _writers(self) -> list[OpenWriter]:
        if self._keeper is None and self._own.open_files.writing_inodes():
            self._own.index.index_names()
            self._own.paths.invalidate()  # such a mount does not follow renames
        return self._own.writers()

    def _has_keeper(self) -> bool:
        return self._keeper is not None

    def _is_last_node(self) -> bool:
        return True

    def _suspects(self) -> set[int]:
        return set()

    async def _ask(self, request: Request) -> Answer | None:
        """Runs a command on the keeper. None: there is none now."""
        keeper, key = self._keeper, key_of(request.path)
        if keeper is None or not keeper.book.is_open:
            return None
        if request.command == "accept":
            user = caller.get()
            is_news = await keeper.accept(key, None if user.is_manager else user.uid)
            with trio.move_on_after(HELD_S):
                await keeper.until_held(key)
            return Answer(counts={"series": int(is_news)})
        if request.command == "recovered":
            await keeper.until_reviewed(key)
            silent = await keeper.site.find_silent(keeper.writers_below(key) | self._suspects())
            return Answer() if keeper.has_followed and not silent else None
        report = await keeper.bring_back(key, is_dry_run=request.until == "planned")
        return Answer(status=msgspec.to_builtins(report or {}))

    async def _ask_until(self, request: Request, timeout_s: float) -> Answer | None:
        with trio.move_on_after(timeout_s):
            while self._has_keeper():
                if (answer := await self._ask(request)) is not None:
                    return answer
                await trio.sleep(POLL_S)
        return None

    # commands

    async def until_recovered(self, path: bytes = b"", timeout_s: float | None = None) -> None:
        """Waits until no recovery is pending at or below a path, for a limited time."""
        timeout_s = self._recovery_s if timeout_s is None else min(timeout_s, self._recovery_s)
        if timeout_s > 0:
            await self._ask_until(Request("recovered", path), timeout_s)

    async def do_checkpoints(self, request: Request, job: Job) -> Answer:
        """Waits for a pending recovery. Returns the facts about checkpoints that their names do not show."""
        await self.until_recovered(request.path, request.timeout_s)
        path, index = key_of(request.path), self._own.index
        writers = await self._writers()
        found: dict[str, list[Any]] = {
            "writing": [
                each.key for each in writers if not path or f"{each.key}/".startswith(f"{path}/")
            ],
            "rotated": self.notes.rotated,
            "rewritten": self.notes.rewritten,
        }
        if not caller.get().is_manager:
            found = {
                name: [key for key in keys if visible(key, index, "key") != HIDDEN]
                for name, keys in found.items()
            }
        rules = [[each.rule.path, each.rule.group] for each in self._policy.rules]
        return Answer(status=found | {"rules": rules if any(group for _, group in rules) else []})

    async def do_bring_back(self, request: Request, job: Job) -> Answer:
        """Brings back the last whole save of the series of a path. With `until` "planned", only describes that."""
        if self._keeper is None:
            raise CkptfsError(
                "this mount keeps no earlier saves; mount with --durable or --cluster"
            )
        answer = await self._ask_until(request, BRING_BACK_S)
        if answer is None:
            raise CkptfsError("the node that keeps the checkpoints does not answer; try again")
        return answer

    async def around(self, request: Request, run: Callable[[Request], Awaitable[Answer]]) -> Answer:
        """Runs any command with *run*, and tells the keeper if the command shows that a user has finished."""
        accept, began_s, user = Request("accept", request.path), trio.current_time(), caller.get()
        if request.command == "drain" and self._is_last_node():
            await self._ask_until(accept, ACCEPT_S)
        if request.command == "wait":
            answer = await self._wait(request, run)
        else:
            answer = await run(request)
        if request.command != "wait" or answer.error or answer.timed_out or answer.unsaved:
            return answer
        caller.set(user)  # a forwarded command has changed it
        accepted = await self._ask_until(accept, ACCEPT_S)
        if request.until == "durable" and accepted is not None and accepted.counts.get("series"):
            # the files are durable; this waits for the manifests, and for the deletions that they allow
            left_s = request.timeout_s and max(
                HELD_S, request.timeout_s + began_s - trio.current_time()
            )
            await run(msgspec.structs.replace(request, timeout_s=left_s))
        return answer

    async def _wait(self, request: Request, run: Callable[[Request], Awaitable[Answer]]) -> Answer:
        """Runs `wait` once no other node has a checkpoint's file at or below its path open for writing."""
        below, user = f"{key_of(request.path)}/".lstrip("/"), caller.get()
        began_s, timeout_s = trio.current_time(), request.timeout_s
        while keys := [
            each.key
            for each in await self._writers()
            if each.arena != self._own.arena
            and f"{each.key}/".startswith(below)
            and not is_log(each.key)
            and (
                has_weights_suffix(each.key)
                or recognise(each.key, self._policy.rule_for(each.key).pattern)
            )
        ]:
            if timeout_s is not None:
                waited_s = trio.current_time() - began_s
                request = msgspec.structs.replace(request, timeout_s=max(0.0, timeout_s - waited_s))
                if waited_s > max(timeout_s, MARK_S):
                    break
            await trio.sleep(POLL_S)
        answer = await run(request)
        if not keys or answer.error or answer.unsaved:
            return answer
        caller.set(user)
        reports = [
            UnsavedReport(key, 0, 0, "writing", "it is open for writing on another node")
            for key in keys
        ]
        counts = {"unsaved": len(keys), "skipped": 0}
        return Answer(timed_out=True, unsaved=reports[:MAX_LISTED], counts=counts)

    # status

    def status(self) -> dict[str, Any]:
        """Returns the section "checkpoints" of the status."""
        notes = self.notes
        reports = [msgspec.to_builtins(report) for report in notes.reports]
        return {
            "recoveries": notes.recoveries,
            "last_recoveries": [
                {name: value for name, value in report.items() if name != "series"}
                | {"paths": list(report["paths"])}
                for report in reports
            ],
            "retired_bytes": self._own.held.retired_bytes(),
            "missing_ram_bytes": self._own.open_files.pins.given_up_bytes,
        }

    def warnings(self) -> list[str]:
        def may_see(key: str) -> bool:
            return caller.get().is_manager or visible(key, self._own.index, "key") != HIDDEN

        found = [f"{path or './'}: {text}" for path, text in self.notes.warnings if may_see(path)]
        for report in self.notes.reports[-MAX_WARNINGS:]:
            if time.time() - report.at_ns / 1e9 < SHOWN_S and all(
                map(may_see, (report.path, *report.paths))
            ):
                when = time.strftime("%H:%M:%S", time.localtime(report.at_ns / 1e9))
                aside = (
                    f"; set aside in {report.folder}: {', '.join(report.paths)}"
                    if report.paths
                    else ""
                )
                found.append(
                    f"recovery at {when} after {report.cause}: the job resumes from {report.path}{aside}"
                )
        earlier = self.notes.reports[:-MAX_WARNINGS]
        if more := sum(time.time() - report.at_ns / 1e9 < SHOWN_S for report in earlier):
            found.append(
                f"earlier recoveries in the last day: {more}; `ckptfs status --json` lists them"
            )
        if missing_bytes := self._own.open_files.pins.given_up_bytes:
            found.append(
                f"checkpoints were deleted before they were uploaded or replicated, because {missing_bytes >> 20} MiB "
                "of RAM were missing: mount with a larger --size, or save less often"
            )
        return found
