"""Names of the private directories to which release 0.9.0 has moved retained checkpoints. Pure.

.ckptfs-aside/2026-01-31T12.00.00.123456Z-retained-<uid>/<the path that the checkpoint had>
"""

import re

from fs.checkpoints.names import ASIDE

_FOLDER = re.compile(rf"{re.escape(ASIDE)}/[^/]+-retained-([0-9]+)/")


def folder_of(key: str) -> str:
    """Returns the key of the directory that contains a key, or ""."""
    match = _FOLDER.match(key)
    return "" if match is None else match[0]


def folder_owner(key: str) -> int | None:
    """Returns the owner of the directory that contains a key, or None."""
    match = _FOLDER.match(key)
    return None if match is None else int(match[1])
