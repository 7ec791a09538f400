"""Reads and rewrites the metadata of a distributed checkpoint (DCP) without torch.

The metadata is a pickle of torch's classes. This module replaces every class and function in it by a stand-in that only
stores its arguments. So nothing in the file is executed, and pickling the stand-ins gives the same file.
"""

from __future__ import annotations

import copyreg
import io
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

HYPERPOD_CLASS = "_SageMakerStorageInfo"
DCP_CLASS = ("torch.distributed.checkpoint.filesystem", "_StorageInfo")
_DCP_MODULE = b"torch.distributed.checkpoint.metadata"
MAX_BYTES = 1 << 30
HEAD_BYTES = 256


class ItemLocation(NamedTuple):
    """Location of an item of a checkpoint: *length* bytes from *offset* in the shard of *rank*."""

    rank: int
    offset: int
    length: int


class _StandIn:
    """Stands in for an object of a class, or the result of a function. Subclasses have the name of that class."""

    origin = ("", "")

    def __new__(cls, *arguments: Any) -> _StandIn:
        instance = super().__new__(cls)
        instance.arguments = arguments
        instance.state = None
        # stays False if the pickle creates the object by cls.__new__ alone, which __reduce_ex__ has to repeat
        instance.was_called = False
        instance.items = []
        instance.entries = []
        return instance

    arguments: tuple[Any, ...]
    state: Any
    was_called: bool
    items: list[Any]
    entries: list[tuple[Any, Any]]

    def __init__(self, *arguments: Any) -> None:
        self.was_called = True

    def __setstate__(self, state: Any) -> None:
        self.state = state

    def append(self, item: Any) -> None:
        """Stores an item, for subclasses of list."""
        self.items.append(item)

    def extend(self, items: list[Any]) -> None:
        """Stores several items, for subclasses of list."""
        self.items.extend(items)

    def __setitem__(self, key: Any, value: Any) -> None:
        self.entries.append((key, value))

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        make: tuple[Any, ...] = (type(self), self.arguments)
        if not self.was_called:
            make = (copyreg.__newobj__, (type(self), *self.arguments))  # type: ignore[attr-defined]
        return (
            *make,
            self.state,
            iter(self.items) if self.items else None,
            iter(self.entries) if self.entries else None,
        )


class _StandInUnpickler(pickle.Unpickler):
    """Loads a pickle with stand-ins in place of its objects."""

    def __init__(self, data: bytes) -> None:
        super().__init__(io.BytesIO(data))
        self._classes: dict[tuple[str, str], type[_StandIn]] = {}

    def find_class(self, module: str, name: str) -> type[_StandIn]:
        """Returns a stand-in for any class or function."""
        origin = module, name
        if origin not in self._classes:
            self._classes[origin] = type(name, (_StandIn,), {"origin": origin})
        return self._classes[origin]


_PurePickler: Any = pickle._Pickler  # pickle.Pickler insists on importing each class


class _StandInPickler(_PurePickler):  # type: ignore[misc]
    """Writes stand-ins as the objects for which they stand."""

    def save_global(self, obj: Any, name: str | None = None) -> None:
        """Writes the original name of a stand-in."""
        if not (isinstance(obj, type) and issubclass(obj, _StandIn)):
            super().save_global(obj, name)
            return
        for part in obj.origin:
            self.save(part)
        self.write(pickle.STACK_GLOBAL)
        self.memoize(obj)


def is_metadata(head: bytes) -> bool:
    """Returns whether a shard that begins with *head* is the metadata of a checkpoint."""
    return head.startswith(pickle.PROTO) and _DCP_MODULE in head[:HEAD_BYTES]


def read_file(path: Path) -> Any:
    """Parses a file of metadata. Raises ValueError if it is damaged or too large, and OSError."""
    if path.stat().st_size > MAX_BYTES:
        raise ValueError(f"not the metadata of a checkpoint: larger than {MAX_BYTES >> 30} GiB")
    return read(path.read_bytes())


def read(data: bytes) -> Any:
    """Parses metadata into stand-ins. Raises ValueError if it is damaged."""
    try:
        return _StandInUnpickler(data).load()
    except (
        pickle.UnpicklingError,
        EOFError,
        AttributeError,
        IndexError,
        KeyError,
        TypeError,
        ValueError,
    ) as error:
        raise ValueError(f"not the metadata of a checkpoint: {error}") from None


def locations(metadata: Any) -> list[ItemLocation]:
    """Returns the locations of the items of a HyperPod checkpoint. Raises ValueError."""
    return [_location(info) for info in _storage_data(metadata).values()]


def as_plain(metadata: Any, file_of: Callable[[int], str]) -> bytes:
    """Converts metadata for torch's own FileSystemReader. *file_of*: returns the file name of a rank's shard."""
    plain_class: type[_StandIn] = type(DCP_CLASS[1], (_StandIn,), {"origin": DCP_CLASS})
    stored = _storage_data(metadata)
    for key, info in stored.items():
        location = _location(info)
        stored[key] = plain = _StandIn.__new__(plain_class)
        plain.state = {
            "relative_path": file_of(location.rank),
            "offset": location.offset,
            "length": location.length,
        }
    written = io.BytesIO()
    _StandInPickler(written, protocol=4).dump(metadata)
    return written.getvalue()


def _location(info: Any) -> ItemLocation:
    state = getattr(info, "state", None)
    if type(info).__name__ != HYPERPOD_CLASS or not isinstance(state, dict):
        raise ValueError("not the metadata of a HyperPod checkpoint")
    return ItemLocation(*(int(state[field]) for field in ItemLocation._fields))


def _storage_data(metadata: Any) -> dict[Any, Any]:
    state = getattr(metadata, "state", None)
    stored = state.get("storage_data") if isinstance(state, dict) else None
    if not isinstance(stored, dict):
        raise ValueError("not the metadata of a checkpoint: it has no storage_data")
    return stored
