"""Knows which shards a step needs, and their minimum sizes.

The metadata of a large job take many seconds and gigabytes to parse. So a save records the answer in a small file.

Invariants:
- If the record is missing, damaged or of other metadata, the metadata decide.
- A gateway parses the metadata of a step once, however many ranks ask.
"""

import functools
import gc
import threading
from pathlib import Path
from typing import Annotated

import msgspec

from mount.gateway import dcp_metadata

RECORD = "sizes.json"
MAX_RECORD_BYTES = 16 << 20
_Rank = Annotated[int, msgspec.Meta(ge=0, lt=10**18)]
_parsing = threading.Lock()


class SizesRecord(msgspec.Struct):
    """*metadata_bytes*: the size of the metadata that it describes; the store does not keep their time."""

    metadata_bytes: int
    shard_bytes: dict[_Rank, int]


def sizes_of(metadata: Path) -> dict[int, int]:
    """Returns the minimum size of each shard that *metadata* refer to, by rank. Raises ValueError, OSError."""
    status = metadata.stat()
    try:
        with metadata.with_name(RECORD).open("rb") as file:
            record = msgspec.json.decode(file.read(MAX_RECORD_BYTES), type=SizesRecord)
        if record.metadata_bytes == status.st_size:
            return record.shard_bytes
    except OSError, ValueError, msgspec.DecodeError:
        pass  # 0.8.0 wrote no record
    if (sizes := parsed_sizes(metadata)) is None:
        raise ValueError(f"{metadata}: not the metadata of a HyperPod checkpoint")
    return sizes


def parsed_sizes(metadata: Path) -> dict[int, int] | None:
    """Like `sizes_of`, without the record. Returns None for damaged metadata. Raises OSError."""
    status = metadata.stat()
    with _parsing:
        return _parse(metadata, status.st_mtime_ns, status.st_size)


@functools.lru_cache(maxsize=64)
def _parse(metadata: Path, mtime_ns: int, size: int) -> dict[int, int] | None:
    """Returns None for damaged metadata. *mtime_ns* and *size* are only cache keys. Raises OSError."""
    gc.disable()  # it would search millions of new objects again and again
    try:
        return dcp_metadata.read_sizes(metadata)
    except ValueError:
        return None
    finally:
        gc.enable()
