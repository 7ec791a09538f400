"""The attribute user.ckptfs.state of a directory: the weakest state of the regular files below it.

Invariants:
- "durable" and "remote" mean that the object store has every file under its present name.
- A file that is open for writing on another node counts, although it has no name here yet.
- The work is bounded: a larger tree is an error, never a guess.
"""

import errno
import stat
from collections.abc import Sequence
from typing import Protocol

import trio

from fs.errors import FsError
from fs.metadata.catalog import Catalog
from fs.threads import in_slices
from fs.types import Attr

MAX_ENTRIES, MAX_DIRECTORIES = 50_000, 2000
PAGE_ENTRIES = 500
# "skipped" comes after the files that wait for their upload, so it says that no more will follow
WEAKEST_FIRST = (
    "lost", "writing", "local", "held", "uploading", "skipped", "replicated", "remote", "durable",
)  # fmt: skip


class TreeStates(Protocol):
    """Knows the states of the files in a directory."""

    async def look_up(self, inos: Sequence[int]) -> None: ...

    def state_in_directory(self, attr: Attr) -> str:
        """Returns the state of a regular file, as it counts for its directory."""

    async def state_of_writers(self, directory: int) -> str:
        """Returns "writing" if any node has a file open below a directory, "local" if that is unknown, else ""."""


async def directory_state(catalog: Catalog, states: TreeStates, directory: int) -> str:
    """Returns the state of a directory; "" if it has no files. Raises FsError E2BIG, or EIO if names are unknown."""
    found = {await states.state_of_writers(directory)}  # first: a later close is in the listing
    files = await _files_below(catalog, directory)
    for start in range(0, len(files), PAGE_ENTRIES):
        page = files[start : start + PAGE_ENTRIES]
        await states.look_up([attr.ino for attr in page])
        async for attr in in_slices(page):
            found.add(states.state_in_directory(attr))
    return next((state for state in WEAKEST_FIRST if state in found), "")


async def _files_below(catalog: Catalog, top: int) -> list[Attr]:
    directories, files, entries = [top], [], 0
    for directory in directories:
        cookie = 0
        await catalog.listed(directory, limit=0)  # names and types are enough
        while rows := catalog.scan(directory, cookie, PAGE_ENTRIES):
            directories += [row.attr.ino for row in rows if stat.S_ISDIR(row.attr.mode)]
            files += [row.attr for row in rows if stat.S_ISREG(row.attr.mode)]
            entries, cookie = entries + len(rows), rows[-1].cookie
            if entries > MAX_ENTRIES or len(directories) > MAX_DIRECTORIES:
                raise FsError(errno.E2BIG, "too many files below the directory")
            await trio.lowlevel.checkpoint()
    return files
