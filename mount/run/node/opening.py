"""Holds back the remarks of a start, so that the first line of a job says what protection it has.

Notices of a wait are not held back. A start that fails prints its remarks too.
"""

import os
from collections.abc import Callable, Iterable
from functools import partial

from mount.console.output import say_error, say_warnings

_held: list[Callable[[], None]] = []
os.register_at_fork(after_in_child=_held.clear)


def hold(speak: Callable[[], None]) -> None:
    _held.append(speak)


def remark(text: str) -> None:
    hold(partial(say_error, text))


def warn(warnings: Iterable[str]) -> None:
    hold(partial(say_warnings, warnings))


def release() -> None:
    """Prints the lines that were held back."""
    while _held:
        _held.pop(0)()
