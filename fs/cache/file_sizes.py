"""Predicts the size of a new file from earlier files with similar paths.

A prediction lets the kernel write a file directly, and such a write cannot wait for space. So a prediction that is too
low costs more than none.

Invariants:
- Paths are similar if they have the same *shape*: they differ only in numbers, or in random parts of the file name.
- A random name says nothing about the kind of a file. So only large files count, they are remembered for longer, and
  each predicts only one open file at a time.
- A job that has resumed on a new node has read files like those that it will write. They count until it writes one.
- The most recent shapes are stored in the index, for the next worker. Losing them costs only speed.
"""

import contextlib
import json
import re
import sqlite3
import time
from collections import OrderedDict
from collections.abc import Iterable

from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys

NOTE = "file_sizes"
SHAPES_KEPT, SIZES_KEPT, RANDOM_SIZES_KEPT = 1 << 14, 3, 64
LOADED_SHAPES_KEPT = 256
MARGIN = 1.05  # a file may exceed the largest similar one by this factor
LARGE_BYTES = 1 << 20
STORED_BYTES = 32 << 10  # about 500 shapes
STORE_SMALL_S = 1.0  # the sizes of small files are stored at most this often

_RANDOM = "\0"  # no name contains it
_RANDOM_PART = re.compile(
    r"""(?<![0-9A-Za-z])(?:
        \.tmp[0-9A-Za-z]{6}                                 # Rust's tempfile, used by safetensors
        | tmp[0-9a-z_]{8}                                   # Python's tempfile
        | [0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}       # a UUID
        | (?=[0-9]*[a-f])[0-9a-f]{8,}                       # a hash, as in Orbax
    )(?![0-9A-Za-z])""",
    re.VERBOSE,
)


def shape_of(path: str) -> str:
    """Returns a text that is equal for the same file of different ranks and saves."""
    return re.sub(r"\d+", "#", without_random_parts(path))


def without_random_parts(path: str) -> str:
    directory, slash, name = path.rpartition("/")
    return directory + slash + _RANDOM_PART.sub(_RANDOM, name)


class FileSizes:
    """The sizes of the last files of each shape."""

    def __init__(self, index: Index) -> None:
        self._index = index
        # last: the shape that was written last
        self._sizes: OrderedDict[str, list[int]] = OrderedDict(
            json.loads(index.note(NOTE) or b"[]")
        )
        self._loaded: dict[str, dict[int, int]] = {}  # by shape and inode
        self._stored_s = float("-inf")
        self._store_at_s = float("inf")

    def predict(self, shape: str, open_files: int) -> int | None:
        """Returns the expected size of a file, or None. *open_files*: others of this shape that are being written."""
        sizes = self._sizes.get(shape) or self._loaded.get(shape, {}).values()
        if not sizes or (_RANDOM in shape and open_files >= len(sizes)):
            return None
        return int(max(sizes) * MARGIN)

    def learn(self, shape: str, size_bytes: int) -> None:
        """Records the final size of a file."""
        is_random, is_large = _RANDOM in shape, size_bytes >= LARGE_BYTES
        if not shape or not size_bytes or (is_random and not is_large):
            return
        before = self._sizes.pop(shape, [])
        kept = RANDOM_SIZES_KEPT if is_random else SIZES_KEPT
        sizes = self._sizes[shape] = [*before, size_bytes][-kept:]
        if len(self._sizes) > SHAPES_KEPT:
            self._sizes.popitem(last=False)
        if sizes != before:
            due_s = self._stored_s + (0.0 if is_large else STORE_SMALL_S)
            self._store_at_s = min(self._store_at_s, due_s)

    def learn_loaded(self, inos: Iterable[int], paths: ObjectKeys) -> None:
        """Records the sizes of files that were read."""
        for attr in filter(None, map(self._index.attr, inos)):
            for key in paths.keys(attr.ino)[:1] if attr.size >= LARGE_BYTES else ():
                sizes = self._loaded.pop(shape := shape_of(key), {}) | {attr.ino: attr.size}
                largest = sorted(sizes, key=sizes.__getitem__)[-RANDOM_SIZES_KEPT:]
                self._loaded[shape] = {ino: sizes[ino] for ino in largest}
                if len(self._loaded) > LOADED_SHAPES_KEPT:
                    del self._loaded[next(iter(self._loaded))]

    def store(self) -> None:
        """Stores the most recent shapes if they have changed. Call it regularly."""
        now_s = time.monotonic()
        if now_s < self._store_at_s:
            return
        self._stored_s, self._store_at_s = now_s, float("inf")
        recent: list[tuple[str, list[int]]] = []
        left_bytes = STORED_BYTES
        for shape, sizes in reversed(self._sizes.items()):
            left_bytes -= len(shape) + 12 * len(sizes)
            if left_bytes < 0:
                break
            recent.append((shape, sizes))
        with contextlib.suppress(sqlite3.OperationalError):  # the index is full
            self._index.set_note(NOTE, json.dumps(recent[::-1]).encode())
