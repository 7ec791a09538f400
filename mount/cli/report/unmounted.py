"""Reads the history and the space of runs from a directory store that is not mounted."""

import contextlib
import os
import time
from pathlib import Path

from fs.errors import CkptfsError
from fs.storage.base import HIDDEN
from fs.storage.directory.store import DirectoryStore
from fs.storage.object_metadata import key_part
from mount.console.output import count_text
from mount.login.job import read_job
from mount.login.places import MAX_DEPTH, NOT_ALL, stores_below
from mount.protocol.history import COUNT_S, INCOMPLETE, HistoryAnswer, Usage
from replicator.saves.history.archive import HISTORY_KEY, read_history
from replicator.saves.history.places import account_of, runs_at


def store_above(path: Path) -> Path | None:
    return next((one for one in (path, *path.parents) if os.path.isdir(one / HIDDEN)), None)


def _require_readable(store: Path) -> None:
    try:
        with contextlib.suppress(FileNotFoundError):
            os.close(os.open(store / HISTORY_KEY, os.O_RDONLY | os.O_NONBLOCK))
    except PermissionError:
        raise CkptfsError(
            f"{store}: its history is private, because it names the runs of all users; "
            "run this command on a mount of the store, or as the user who has mounted it"
        ) from None


def describe_parent(path: Path) -> HistoryAnswer | None:
    """Returns the runs of the stores below a directory, by their keys in it; None if there is no store."""
    skipped: list[Path] = []
    stores, is_complete = stores_below(str(path), skipped.append)
    answer = HistoryAnswer(remarks=[] if is_complete else [NOT_ALL], is_from_store=True)
    if skipped:
        answer.remarks.append(
            f"any runs below {count_text(len(skipped), 'folder')} such as {min(skipped)} are left out: "
            f"the search covers {MAX_DEPTH} levels that you may list; name a directory further down"
        )
    deadline_s = time.monotonic() + COUNT_S
    for store in stores:
        try:
            part = describe_store(store, store, deadline_s - time.monotonic())
        except (CkptfsError, OSError) as error:
            answer.remarks.append(str(error))
            continue
        prefix = "".join(
            f"{key_part(os.fsencode(name))}/" for name in store.relative_to(path).parts
        )
        for run in part.runs:
            run.directory = prefix + run.directory
            run.partners = [prefix + partner for partner in run.partners]
        for usage in part.usage:
            usage.directory = prefix + usage.directory
        answer.runs += part.runs
        answer.dropped_ns = max(answer.dropped_ns, part.dropped_ns)
        answer.usage += part.usage
        answer.remarks += [remark for remark in part.remarks if remark not in answer.remarks]
    return answer if stores else None


def describe_store(store: Path, path: Path, count_s: float = COUNT_S) -> HistoryAnswer:
    """Returns the runs at or below a path in a store. Raises CkptfsError."""

    def key_of(directory: Path) -> str:
        names = directory.relative_to(store).parts
        return "".join(f"{key_part(os.fsencode(name))}/" for name in names)

    _require_readable(store)
    top, stored = key_of(path), read_history(DirectoryStore(str(store)))
    answer = HistoryAnswer(runs_at(list(stored.runs.values()), top), is_from_store=True)
    answer.dropped_ns = max((run.dropped_ns for run in stored.runs.values()), default=0)
    answer.remarks += [
        f"{store}: {loss}; its last saves and its failure may be missing here"
        for loss in read_job(store).losses
    ]
    runs, deadline_s = {run.directory for run in answer.runs}, time.monotonic() + count_s
    rows: dict[tuple[str, int], Usage] = {}
    counted: set[tuple[int, int]] = set()
    for directory, below, names in os.walk(path):
        if HIDDEN in below and Path(directory) != store:
            answer.remarks.append(f"the runs of the store {directory} are left out; name it")
        below[:] = [name for name in below if name != HIDDEN]
        account = account_of(key_of(Path(directory)), top, runs)
        for name in names:
            if time.monotonic() > deadline_s:
                answer.remarks.append(INCOMPLETE)
                return answer
            with contextlib.suppress(OSError):
                status = os.lstat(os.path.join(directory, name))
                if (row := (account, status.st_uid)) not in rows:
                    answer.usage.append(rows.setdefault(row, Usage(*row)))
                if (inode := (status.st_dev, status.st_ino)) not in counted:
                    counted.add(inode)
                    rows[row].store_bytes += status.st_size
    return answer
