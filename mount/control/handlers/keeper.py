"""The commands that concern the last safe checkpoint, and its part of the status. The keeper executes them.

Invariants:
- `wait` that succeeds, and the `umount` of the last node, tell the keeper that the user has finished.
- No command waits for a keeper that cannot be reached for longer than its own time limit.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import msgspec
import trio

from fs.checkpoints.names import has_weights_suffix, is_log, recognise
from fs.checkpoints.records import KeeperNotes, OpenWriter
from fs.checkpoints.recovery import OUTLIVED_NS
from fs.keeper.book import KeptSeries
from fs.keeper.keeper import Keeper, is_at_rest
from fs.keeper.local_site import OwnFiles
from fs.metadata.database import Index
from fs.policy.rules import Policy
from mount.control.commands import ACCEPT_S, BRING_BACK_S, FORWARDED, ToKeeper
from mount.control.forwarding import retry_advice
from mount.control.interfaces import Handler
from mount.control.job import Job
from mount.control.owners import require_own_recovery, require_reachable
from mount.control.paths import key_of
from mount.protocol.answers import (
    AcceptAnswer,
    Answer,
    BringBackAnswer,
    CheckpointsAnswer,
    DrainAnswer,
    LookAnswer,
    UnsavedReport,
    WaitAnswer,
)
from mount.protocol.errors import CommandError, NoElectedNode, Unsupported
from mount.protocol.permissions import HIDDEN, caller, visible
from mount.protocol.requests import (
    AcceptRequest,
    AnswerT,
    BringBackRequest,
    CheckpointsRequest,
    DrainRequest,
    LookRequest,
    RecoveredRequest,
    Request,
    UndoRequest,
    WaitRequest,
)

FIRST_POLL_S, POLL_S = 0.01, 0.1
HELD_S = JUDGED_S = 2.0
# `wait` has this long after its timeout to list what is missing, and in all at least this long to ask the store
OVERTIME_S, MIN_WAIT_S = 4.0, 15.0
ENDING_S = 0.2  # the end of a writer that has just died arrives within this time
SHOWN_S = 86_400.0  # a recovery is a warning for as long as its files are kept
MARK_S = 0.5  # the mark of a closed file disappears within this time
MAX_WARNINGS, MAX_LISTED = 3, 20


def poll_s(began_s: float) -> float:
    """Returns the pause before the keeper is asked again."""
    return min(FIRST_POLL_S + (trio.current_time() - began_s) / 10, POLL_S)


class RunningKeeper:
    """The handlers that run where the keeper is. *suspects*: returns the arenas of nodes that may be lost."""

    def __init__(self, keeper: Keeper, index: Index, suspects: Callable[[], set[int]]) -> None:
        self._index = index
        self._keeper = keeper
        self._suspects = suspects

    async def accept(self, request: AcceptRequest) -> AcceptAnswer:
        key, user = key_of(request.path), caller.get()
        is_news = await self._keeper.accept(key, None if user.is_manager else user.uid)
        with trio.move_on_after(HELD_S):
            await self._keeper.until_held(key)
        return AcceptAnswer(int(is_news))

    async def recovered(self, request: RecoveredRequest) -> Answer | None:
        keeper, key = self._keeper, key_of(request.path)
        await keeper.until_reviewed(key)
        found = {series for series in keeper.book.series.values() if series.overlaps(key)}
        whole = await keeper.find_whole(found) if request.grace_s else set()
        if await self._is_pending(found, whole, self._suspects()):
            return None
        for series in whole:
            series.grace_until_s = trio.current_time() + request.grace_s
        return Answer()

    async def look(self, request: LookRequest) -> LookAnswer:
        keeper, directory = self._keeper, f"{key_of(request.path)}/".lstrip("/")
        found = await keeper.seen_in(directory)
        if any(series.awaits_store for series in found):
            return LookAnswer(is_pending=True, is_certain=True)
        await keeper.until_current(found)
        if not all(is_at_rest(series, keeper.names.now_ns()) for series in found):
            await trio.sleep(ENDING_S)
            await keeper.until_current(found := await keeper.seen_in(directory))
        if not found:
            return LookAnswer()
        whole = await keeper.find_whole(found)
        is_pending = await self._is_pending(found, whole, set())
        # a recovery also waits for the last rank of a job, which may hang for ever
        since_ns = keeper.names.now_ns() - OUTLIVED_NS
        deaths = (each for series in found - whole for each in series.deaths)
        return LookAnswer(
            is_pending=is_pending or any(each.at_ns > since_ns for each in deaths),
            has_recovered=any(
                trio.current_time() - each.recovered_s < OUTLIVED_NS / 1e9 for each in found
            ),
        )

    async def _is_pending(
        self, found: set[KeptSeries], whole: set[KeptSeries], suspects: set[int]
    ) -> bool:
        """Returns whether a series that is not *whole* may need a recovery. Hastens the loss of all dead writers."""
        keeper = self._keeper
        keeper.site.suspect(keeper.writers_of(found))
        if await keeper.site.find_silent(keeper.writers_of(found - whole) | suspects):
            return True
        return not keeper.has_followed

    async def whole_saves(self, request: CheckpointsRequest) -> CheckpointsAnswer:
        key = key_of(request.path)
        await self._keeper.until_reviewed(key)
        series = self._keeper.book.series.values()
        histories = (each.history for each in series if each.overlaps(key))
        saves = [save for history in histories for save in history.as_usual() if save.label]
        return CheckpointsAnswer(
            whole=[entry.key.rstrip("/") for save in saves for entry in save.listing.entries[:1]],
            added=[key for save in saves for key in save.additions()],
        )

    async def undo(self, request: UndoRequest) -> BringBackAnswer:
        key = key_of(request.path)
        require_reachable(self._index, key)
        check = partial(require_own_recovery, self._index, self._keeper.names)
        report = await self._keeper.undo(key, is_dry_run=request.is_dry_run, check=check)
        return BringBackAnswer(report)

    async def bring_back(self, request: BringBackRequest) -> BringBackAnswer:
        key = key_of(request.path)
        require_reachable(self._index, key)
        check = partial(require_own_recovery, self._index, self._keeper.names)
        report = await self._keeper.bring_back(key, is_dry_run=request.is_dry_run, check=check)
        return BringBackAnswer(report)


class KeeperCommands:
    """Handlers for a single mount. *keeper*: None without an object store. *recovery_s*: the longest wait for one."""

    grace_s = 0.0  # see RecoveredRequest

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

    async def _ask(self, request: Request[AnswerT]) -> AnswerT | None:
        """Runs a command on the keeper. None: there is none now."""
        if self._keeper is None or not self._keeper.book.is_open:
            return None
        forwarding = FORWARDED[type(request)]
        assert isinstance(forwarding, ToKeeper)
        handler = forwarding.handler(RunningKeeper(self._keeper, self._own.index, self._suspects))
        return cast("AnswerT | None", await handler(request))

    async def _ask_until(self, request: Request[AnswerT], timeout_s: float) -> AnswerT | None:
        began_s = trio.current_time()
        with trio.move_on_after(timeout_s):
            while self._has_keeper():
                if (answer := await self._ask(request)) is not None:
                    return answer
                await trio.sleep(poll_s(began_s))
        return None

    # commands

    async def until_recovered(
        self, path: bytes = b"", timeout_s: float | None = None, *, grace_s: float = 0.0
    ) -> None:
        """Waits until no recovery is pending at or below a path, for a limited time."""
        timeout_s = self._recovery_s if timeout_s is None else min(timeout_s, self._recovery_s)
        if timeout_s > 0:
            with contextlib.suppress(CommandError):
                await self._ask_until(RecoveredRequest(path, grace_s), timeout_s)

    async def look(self, directory: str) -> None:
        """Waits until a job finds a whole save in a directory, for a limited time. Only a cluster needs this."""

    async def do_checkpoints(self, request: CheckpointsRequest, job: Job) -> CheckpointsAnswer:
        """Waits for a pending recovery. Returns the facts about checkpoints that their names do not show."""
        await self.until_recovered(request.path, request.timeout_s)
        path, index = key_of(request.path), self._own.index
        with trio.move_on_after(MARK_S if request.timeout_s != 0 else 0):
            while await self._open_elsewhere(path):  # noqa: ASYNC110 (it may be closed already)
                await trio.sleep(POLL_S)
        writers, judged = await self._writers(), None
        with trio.move_on_after(JUDGED_S), contextlib.suppress(CommandError):
            judged = await self._ask(request) if self._has_keeper() else None
        found: dict[str, list[Any]] = {
            "writing": [
                each.key for each in writers if not path or f"{each.key}/".startswith(f"{path}/")
            ],
            "rotated": self.notes.rotated,
            "rewritten": self.notes.rewritten,
            "whole": judged.whole if judged else [],
            "added": judged.added if judged else [],
        }
        if not caller.get().is_manager:
            found = {
                name: [key for key in keys if visible(key, index, "key") != HIDDEN]
                for name, keys in found.items()
            }
        rules = [(each.rule.path, each.rule.group) for each in self._policy.rules]
        return CheckpointsAnswer(**found, rules=rules if any(group for _, group in rules) else [])

    async def do_bring_back(
        self, request: BringBackRequest | UndoRequest, job: Job
    ) -> BringBackAnswer:
        """Brings back the last whole save of the series of a path, or undoes that."""
        if self._keeper is None:
            raise Unsupported(
                "this mount keeps no earlier saves; mount with --durable or --cluster"
            )
        answer = await self._ask_until(request, BRING_BACK_S)
        if answer is None:
            advice = retry_advice(request, caller.get())
            raise NoElectedNode(f"the node that keeps the checkpoints does not answer; {advice}")
        return job.pass_on(answer)

    async def _accept(self, path: bytes) -> bool:
        """Tells the keeper that a user has finished saving. Returns whether this has changed a series."""
        try:
            answer = await self._ask_until(AcceptRequest(path), ACCEPT_S)
        except CommandError:
            return False
        return answer is not None and bool(answer.series)

    async def around_drain(
        self, run: Handler[DrainRequest, DrainAnswer], request: DrainRequest, job: Job
    ) -> DrainAnswer:
        """Runs `drain`. On the last node, it shows that all users have finished."""
        if self._is_last_node():
            await self._accept(b"")
        return await run(request, job)

    async def around_wait(
        self, run: Handler[WaitRequest, WaitAnswer], request: WaitRequest, job: Job
    ) -> WaitAnswer:
        """Runs `wait`. Its success shows that the user has finished."""
        began_s = trio.current_time()
        timeout_s = math.inf if request.timeout_s is None else request.timeout_s
        reason = "etcd, the object store or the elected node has not answered in time"
        unknown = UnsavedReport(key_of(request.path) or ".", 0, 0, "unconfirmed", reason)
        answer = WaitAnswer([unknown], 1, timed_out=True)
        with trio.move_on_after(max(timeout_s + OVERTIME_S, MIN_WAIT_S)):
            answer = await self._wait(run, request, job)
            if answer.timed_out or answer.unsaved:
                return answer
            if await self._accept(request.path) and request.until == "durable":
                # the files are durable; this waits for the manifests, and for the deletions that they allow
                left_s = request.timeout_s and max(
                    HELD_S, request.timeout_s + began_s - trio.current_time()
                )
                await run(msgspec.structs.replace(request, timeout_s=left_s), job)
        return answer

    async def _open_elsewhere(self, path: str) -> list[str]:
        """Returns the files of checkpoints at or below a path that other nodes have marked as open for writing."""
        below = f"{path}/".lstrip("/")
        return [
            each.key
            for each in await self._writers()
            if each.arena != self._own.arena
            and f"{each.key}/".startswith(below)
            and not is_log(each.key)
            and (
                has_weights_suffix(each.key)
                or recognise(each.key, self._policy.rule_for(each.key).pattern)
            )
        ]

    async def _wait(
        self, run: Handler[WaitRequest, WaitAnswer], request: WaitRequest, job: Job
    ) -> WaitAnswer:
        """Runs `wait` once no other node has a checkpoint's file at or below its path open for writing."""
        began_s, timeout_s = trio.current_time(), request.timeout_s
        while keys := await self._open_elsewhere(key_of(request.path)):
            if timeout_s is not None:
                waited_s = trio.current_time() - began_s
                request = msgspec.structs.replace(request, timeout_s=max(0.0, timeout_s - waited_s))
                if waited_s > max(timeout_s, MARK_S):
                    break
            await trio.sleep(POLL_S)
        answer = await run(request, job)
        if not keys or answer.unsaved:
            return answer
        reports = [
            UnsavedReport(key, 0, 0, "writing", "it is open for writing on another node")
            for key in keys
        ]
        return WaitAnswer(reports[:MAX_LISTED], len(keys), timed_out=True)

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
                saved = time.strftime("%H:%M:%S", time.localtime(report.saved_ns / 1e9))
                aside = (
                    f"; set aside in {report.folder}: {', '.join(report.paths)}"
                    if report.paths
                    else ""
                )
                found.append(
                    f"recovery at {when} after {report.cause}: the job resumes from {report.path}, "
                    f"saved at {saved}{aside}"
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
