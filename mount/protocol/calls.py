"""Sends requests to the worker of a mount, also while it is being replaced."""

import abc
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from fs.errors import CkptfsError
from fs.storage.object_metadata import name_of_part
from mount.protocol import client
from mount.protocol.answers import Answer, FileReport, Notice
from mount.protocol.requests import LsRequest, PathRequest, Request
from mount.system import run_dir

ANSWER_TIMEOUT_S = 30.0  # the supervisor replaces a worker that hangs sooner
RETRY_DELAY_S = 0.2
UNREADABLE = "unreadable"  # the state of a file in a plain directory that this user may not read


class WithoutMount(run_dir.RunDir, abc.ABC):
    """Takes the place of a mount, and answers without a worker (mount.login.store)."""

    @abc.abstractmethod
    def answer[AnswerT: Answer](self, request: Request[AnswerT]) -> AnswerT: ...

    @abc.abstractmethod
    def entries(self, relative: str) -> Iterator[FileReport]: ...

    @abc.abstractmethod
    def kind_at(self, relative: str) -> str:
        """Returns the `kind` of an entry; "" if there is none."""

    @abc.abstractmethod
    def tell_job(self, key: str, *, quiet: bool) -> dict[str, Any]:
        """Prints a remark about a job that has not ended. Returns the keys for --json."""

    @abc.abstractmethod
    def why_behind(self, key: str) -> str:
        """Returns why a job may have saves below a key that are missing here, or ""."""


def ask_worker[AnswerT: Answer](
    run: run_dir.RunDir,
    request: Request[AnswerT],
    on_notice: Callable[[Notice], None] | None = None,
    *,
    patience_s: float | None = None,
) -> AnswerT:
    """Sends a request and returns the answer. If the worker dies, its successor starts again, with the time left.

    *patience_s*: for a silent worker, and for a successor. By default, a request without a timeout waits for the silent
    worker of a job as long as the job's calls do.
    """
    if isinstance(run, WithoutMount):
        return run.answer(request)
    began_s = time.monotonic()
    timeout_s = getattr(request, "timeout_s", None)
    silence_s = patience_s or ANSWER_TIMEOUT_S
    is_patient = patience_s is None and timeout_s is None and _has_no_limit(run)
    for _ in range(round(silence_s / RETRY_DELAY_S)):
        if timeout_s is not None:
            left_s = max(0.0, timeout_s - (time.monotonic() - began_s))
            request = msgspec.structs.replace(request, timeout_s=left_s)
        if (problem := run.problem()) and not run.is_of_job():
            raise CkptfsError(f"{run.mountpoint()}: {problem}")
        try:
            return client.ask(run.control, request, None if is_patient else silence_s, on_notice)
        except client.ConnectionLost:
            if not run.is_live():
                raise
        time.sleep(RETRY_DELAY_S)
    raise CkptfsError(f"{run.mountpoint()}: the daemon does not answer; see {run.log}")


def _has_no_limit(run: run_dir.RunDir) -> bool:
    if not run.is_of_job():
        return False
    from mount.config import active  # slow to import

    return "give_up_s" not in active.given_keys(run)


def ask_within[AnswerT: Answer](
    run: run_dir.RunDir, request: Request[AnswerT], limit_s: float
) -> AnswerT:
    """Like `ask_worker`, but also gives up on a worker that is alive and waits for something else."""
    end_s = time.monotonic() + limit_s

    def require_time(_: Notice) -> None:
        if time.monotonic() > end_s:
            raise CkptfsError(f"{run.mountpoint()}: no answer within {limit_s:.0f} s")

    return ask_worker(run, request, require_time, patience_s=limit_s)


def entries(run: run_dir.RunDir, relative: str, *, is_brief: bool = False) -> Iterator[FileReport]:
    """Yields the entries of a directory (path relative to the mount), or the file itself. Raises CkptfsError."""
    if isinstance(run, WithoutMount):
        yield from run.entries(relative)
        return
    cookie = 0
    while True:
        answer = ask_worker(run, LsRequest(os.fsencode(relative), cookie, is_brief))
        yield from answer.entries
        cookie = answer.next_cookie
        if not cookie:
            return


def ask_about[AnswerT: Answer](
    path: str, request: PathRequest[AnswerT], on_notice: Callable[[Notice], None] | None = None
) -> AnswerT:
    """Sends a request about a path, which need not exist, to its mount.

    Raises CkptfsError with the path as the user wrote it.
    """
    run, relative = run_dir.find_by_path(path)
    try:
        return ask_worker(
            run, msgspec.structs.replace(request, path=os.fsencode(relative)), on_notice
        )
    except CkptfsError as error:
        raise client.with_user_path(path, error) from error


def path_of(key: str) -> str:
    """Returns the path of a key in an answer, relative to the mount."""
    return os.fsdecode(b"/".join(map(name_of_part, key.split("/"))))
