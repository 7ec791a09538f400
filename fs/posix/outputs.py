"""Tells the *outputs* of a job, which go on beside its saves, from files that may be half of a save. Pure.

An output gets versions while it is open, goes with each cut, and delays none.
"""

import enum
from typing import NamedTuple

from fs.checkpoints import formats
from fs.checkpoints.completeness import role_of
from fs.checkpoints.kinds import POINTER, WEIGHTS, kind_of
from fs.checkpoints.names import is_part_of_save, recognise
from fs.checkpoints.saves import PATIENCE_NS

FLUSH_S = 15.0  # from a change of an open file to its version
REST_S = 3.0
SLOW_SAVE_S = 30.0
SAVE_BYTES_PER_S = 32 << 20  # a save into RAM is faster
TEXT_BYTES = 4096
_SEALED = formats.TORCH, formats.OLD_TORCH, formats.ZIP, formats.SAFETENSORS


class Shape(enum.Enum):
    """What the bytes of a file show."""

    UNKNOWN = enum.auto()
    TEXT = enum.auto()
    DATABASE = enum.auto()
    WHOLE = enum.auto()  # HDF5, an array or a pickle, to which a program may add more
    SEALED = enum.auto()  # complete, in a format that is written once
    UNSEALED = enum.auto()  # the beginning of such a file


def shape_of(name: str, size: int, read: formats.Read) -> Shape:
    start = read(0, TEXT_BYTES)
    if start.startswith(b"SQLite format 3\0"):
        return Shape.DATABASE
    named = formats.examine(name, size, read)
    is_whole = named is not None and named.is_checked and not named.problem
    if (nameless := formats.examine("", size, read)) is not None and nameless.kind in _SEALED:
        return Shape.SEALED if is_whole and named and named.kind in _SEALED else Shape.UNSEALED
    if is_whole:
        return Shape.WHOLE
    return Shape.TEXT if named is None and b"\n" in start and b"\0" not in start else Shape.UNKNOWN


class Conduct(NamedTuple):
    """What the writers of a file have done since they opened or emptied it."""

    key: str
    size: int
    shape: Shape = Shape.UNKNOWN
    kept_bytes: int = 0  # that it had at its open
    replaced_bytes: int = 0  # that a truncation has removed
    versions: int = 0  # with new bytes
    busy_s: float = 0.0  # from its first change to its last
    rest_s: float = 0.0  # since its last change
    is_synced: bool = False
    is_rewound: bool = False  # they have long been emptying and filling it without a close


def repeats_save(key: str, size: int, other_key: str, other_size: int) -> bool:
    """Returns whether a file has the size of the same file in another save. Shards of one save do not count."""
    if not 0 < other_size == size or role_of(key) != role_of(other_key):
        return False
    own, other = recognise(key), recognise(other_key)
    return key == other_key or bool(own and other and own.name != other.name)


def goes_on_beside_saves(file: Conduct) -> bool:
    """Returns whether a file that has changed is no part of a running save, and so gets `FileUse.OUTPUT`."""
    patience_s, is_part = PATIENCE_NS / 1e9, is_part_of_save(file.key)
    if file.is_rewound and file.shape is not Shape.UNSEALED:
        is_full = file.size == file.replaced_bytes or file.size < TEXT_BYTES
        rests = file.rest_s >= (REST_S if file.size > file.replaced_bytes else SLOW_SAVE_S)
        if is_full or rests or file.shape in (Shape.WHOLE, Shape.SEALED):
            return True  # seek(0), truncate(), json.dump() and flush() for each step
    if file.shape in (Shape.SEALED, Shape.UNSEALED):
        return file.busy_s >= patience_s and not file.replaced_bytes
    if file.busy_s >= patience_s or (file.shape is Shape.DATABASE and not is_part):
        return True
    if file.versions > 2 and file.busy_s >= (SLOW_SAVE_S if is_part else REST_S):
        return True  # tokens.bin is synced after each batch

    if kind_of(file.key, may_point=True) is POINTER:
        return False  # half of its text may name another checkpoint
    age_s = file.busy_s + file.rest_s
    is_fast = file.size - file.kept_bytes > SAVE_BYTES_PER_S * max(file.busy_s, 1.0)
    if age_s < FLUSH_S or (is_fast and file.rest_s < SLOW_SAVE_S):
        return False
    if file.shape is Shape.WHOLE and file.size > file.kept_bytes and not is_part:
        # h5py has flushed frames.h5
        return file.size > file.replaced_bytes or file.busy_s >= SLOW_SAVE_S
    if file.replaced_bytes and (file.size <= file.replaced_bytes or not file.is_synced):
        # A restart writes log.lammps anew. Half of state.dat must not replace the whole.
        return file.shape is Shape.TEXT and (file.busy_s >= REST_S or age_s >= patience_s)
    if file.is_synced and not is_part:
        return True
    if is_part or kind_of(file.key) is WEIGHTS:
        is_new = not (file.replaced_bytes or file.kept_bytes)
        goes_on = file.busy_s >= SLOW_SAVE_S and (file.is_synced or not is_part)
        is_continued = (
            file.is_synced and not is_fast and (file.busy_s >= REST_S or file.kept_bytes > 0)
        )
        goes_on |= is_continued and age_s >= SLOW_SAVE_S
        is_left_open = file.is_synced and file.rest_s >= FLUSH_S + SLOW_SAVE_S
        return goes_on or (is_new and (is_left_open or age_s >= patience_s))
    if file.size <= file.kept_bytes:  # a save in place may only have stalled
        return age_s >= FLUSH_S + SLOW_SAVE_S
    return True
