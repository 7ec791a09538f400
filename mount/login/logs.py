"""`ckptfs logs` on a directory store: prints the logs that jobs have kept there (mount.run.output.kept_log)."""

import contextlib
import os
import time
from collections import Counter

from fs.errors import CkptfsError
from fs.safety_times import BEAT_S
from fs.storage.boards import DirectoryBoard
from mount.console.output import age_text, say, say_error
from mount.login.store import PlainStore


def show_logs(store: PlainStore, lines: int | None, *, follow: bool) -> None:
    """Prints the last *lines* of this user's logs, the oldest log first. Raises CkptfsError, OSError."""
    if not (kept := _read(store)):
        if any(name.startswith("logs-") for name in os.listdir(store.path)) and not follow:
            raise CkptfsError(
                f"{store.root}: has no log of yours; only a job's user can read its log"
            )
        say_error(f"{store.root}: has no log; a job keeps one only after trouble")
    _print(kept if lines is None else kept[max(0, len(kept) - lines) :])
    with contextlib.suppress(KeyboardInterrupt):
        while follow:
            time.sleep(BEAT_S)
            before, kept = kept, _read(store)  # a job replaces its log as a whole
            _print(list((Counter(kept) - Counter(before)).elements()))


def _read(store: PlainStore) -> list[tuple[str, str]]:
    """Returns each line with the path of its log."""
    lines: list[tuple[str, str]] = []
    for path in sorted(store.path.glob(f"logs-{os.getuid()}/[0-9]*.log")):
        with contextlib.suppress(FileNotFoundError):
            text = DirectoryBoard(path.parent).look(path.name)[0].decode(errors="backslashreplace")
            lines += [(str(path), line) for line in text.splitlines()]
    return lines


def _print(lines: list[tuple[str, str]]) -> None:
    last = ""
    for path, line in lines:
        if path != last:
            with contextlib.suppress(FileNotFoundError):
                say_error(f"{path}, copied {age_text(os.stat(path).st_mtime_ns)} ago:")
        say(line)
        last = path
