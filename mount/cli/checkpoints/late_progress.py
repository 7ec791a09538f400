"""The progress line of a command that usually ends at once."""

import contextlib
import threading
from collections.abc import Callable, Iterator

from mount.console.progress import ProgressBar

DELAY_S, REFRESH_S = 1.0, 0.2


@contextlib.contextmanager
def late_progress(title: str, *, quiet: bool) -> Iterator[Callable[[str], None]]:
    """Yields a function that takes a text. The last one is shown from `DELAY_S` on, until the block ends."""
    has_ended, latest = threading.Event(), ""

    def note(text: str) -> None:
        nonlocal latest
        latest = text

    def show() -> None:
        if not has_ended.wait(DELAY_S):
            with ProgressBar(title, quiet=quiet) as bar:
                while not has_ended.is_set():
                    bar.show(latest)
                    has_ended.wait(REFRESH_S)

    thread = threading.Thread(target=show)
    thread.start()
    try:
        yield note
    finally:
        has_ended.set()
        thread.join()
