"""How a version of a file came about. That decides whether older contents may take its place. Pure.

Records cannot get new fields while earlier releases read them. So the origin travels in `Record.rdev`, which regular
files do not use.

Invariant: an origin names the arena of its version. An earlier release leaves the field as it is when it writes the
next version, which then has no origin.
"""

import enum

from replicator.cluster.names.model.content_versions import ARENA_BITS, arena_of

_FLAG_BITS = 4
RIGHT_BIT = 8  # beside the origin: the writer has the right to this log (replicator.cluster.names.rights.log_rights)
_PREDECESSOR_SHIFT = _FLAG_BITS + ARENA_BITS
_PREDECESSOR_MASK = (1 << 32) - 1


class Origin(enum.IntFlag):
    """The relation of a version to the earlier contents of its name."""

    NEW = 0  # the name had none, or that is unknown
    REPLACED = 1  # by a truncating open or a rename
    CONTINUED = 2  # its creating or truncating open has published a part of it before
    EDITED = 4  # changed in place, or appended to


def pack_origin(origin: Origin, version: int, predecessor: int) -> int:
    """Returns the `rdev` of a *version* that directly follows the version *predecessor*."""
    if not origin:
        return 0
    return _short(predecessor) << _PREDECESSOR_SHIFT | arena_of(version) << _FLAG_BITS | int(origin)


def unpack_origin(rdev: int, version: int) -> Origin:
    is_valid = arena_of(rdev >> _FLAG_BITS) == arena_of(version)
    return Origin(rdev & RIGHT_BIT - 1) if is_valid else Origin.NEW


def has_predecessor(rdev: int, predecessor: int) -> bool:
    return rdev >> _PREDECESSOR_SHIFT == _short(predecessor)


def _short(version: int) -> int:
    return version >> ARENA_BITS & _PREDECESSOR_MASK
