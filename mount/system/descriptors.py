"""Finds the files that processes of this machine have open for writing. Asks only /proc, never a filesystem."""

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

_FLAGS = re.compile(rb"flags:\s+(\d+)")


class WritableDescriptor(NamedTuple):
    """*link*: the descriptor in /proc. *path*: the file's name, or its last one."""

    link: str
    path: str
    flags: int


def written_files(pids: Iterable[str], top: str) -> Iterator[WritableDescriptor]:
    """Yields those at or below the real path *top*."""
    for pid in pids:
        with contextlib.suppress(OSError):
            for fd in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    path = os.readlink(link := f"/proc/{pid}/fd/{fd}").removesuffix(" (deleted)")
                    if f"{path}/".startswith(f"{top}/"):
                        flags = _FLAGS.search(Path(f"/proc/{pid}/fdinfo/{fd}").read_bytes())
                        if flags and int(flags[1], 8) & os.O_ACCMODE:
                            yield WritableDescriptor(link, path, int(flags[1], 8))
