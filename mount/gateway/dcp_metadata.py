"""Reads and rewrites the metadata of a distributed checkpoint (DCP) without torch.

The metadata is a pickle of torch's classes. This module replaces every class and function in it by a stand-in that only
stores its arguments. So nothing in the file is executed, and pickling the stand-ins gives the same file.
"""

import copyreg
import io
import os
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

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

    def __init__(self, file: BinaryIO) -> None:
        super().__init__(file)
        self._classes: dict[tuple[str, str], type[_StandIn]] = {}

    def find_class(self, module: str, name: str) -> type[_StandIn]:
        """Returns a stand-in for any class or function."""
        origin = module, name
        if origin not in self._classes:
            self._classes[origin] = type(name, (_StandIn,), {"origin": origin})
        return self._classes[origin]


class _SizesUnpickler(_StandInUnpickler):
    """Runs no Python code for the classes that occur once for each item. Its result cannot be pickled again."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("torch", "Size"):
            return len  # any harmless function of one argument
        if name in ("ChunkStorageMetadata", "MetadataIndex", HYPERPOD_CLASS):
            return self._classes.setdefault((module, name), type(name, (), {}))
        return super().find_class(module, name)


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


def has_end(path: Path) -> bool:
    """Returns whether a file ends like a pickle. Raises OSError."""
    with path.open("rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read() == pickle.STOP


def read_file(path: Path, unpickler: type[_StandInUnpickler] = _StandInUnpickler) -> Any:
    """Parses a file of metadata into stand-ins. Raises ValueError if it is damaged or too large, and OSError."""
    if path.stat().st_size > MAX_BYTES:
        raise ValueError(f"not the metadata of a checkpoint: larger than {MAX_BYTES >> 30} GiB")
    with path.open("rb", buffering=1 << 20) as file:
        try:
            return unpickler(file).load()
        except OSError:
            raise
        except Exception as error:  # a damaged pickle can raise nearly anything
            raise ValueError(f"not the metadata of a checkpoint: {error}") from None


def read_sizes(path: Path) -> dict[int, int]:
    """Returns the minimum size of each shard that the metadata refer to, by rank. Raises ValueError, OSError."""
    sizes: dict[int, int] = {}
    for info in _storage_data(read_file(path, _SizesUnpickler)).values():
        rank, offset, length = _location(info)
        sizes[rank] = max(sizes.get(rank, 0), offset + length)
    return sizes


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
    state = info.state if isinstance(info, _StandIn) else getattr(info, "__dict__", None)
    if type(info).__name__ == HYPERPOD_CLASS and isinstance(state, dict):
        rank, offset, length = state.get("rank"), state.get("offset"), state.get("length")
        if (
            type(rank) is int
            and type(offset) is int
            and type(length) is int
            and 0 <= rank | offset | length < 1 << 59  # each of them; a path takes 18 digits
        ):
            return ItemLocation(rank, offset, length)
    raise ValueError("not the metadata of a HyperPod checkpoint")


def _storage_data(metadata: Any) -> dict[Any, Any]:
    state = getattr(metadata, "state", None)
    stored = state.get("storage_data") if isinstance(state, dict) else None
    if not isinstance(stored, dict):
        raise ValueError("not the metadata of a checkpoint: it has no storage_data")
    return stored
