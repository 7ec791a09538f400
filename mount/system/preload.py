"""The variables with which the programs of a job load the library of the direct lane.

Invariants:
- The user's own libraries stay in LD_PRELOAD, and come first: they see each call.
- The library is loaded only from the installation. A submitted job may inherit its path, and on another node any user
  could create a path in /tmp or /dev/shm.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path

from fs.fuse.library import LIBRARY
from fs.fuse.tickets import TICKETS

ARENA_VARIABLE = "_CKPTFS_ARENA"
# Otherwise a program with ASan refuses to start after any preloaded library. Ours replaces no allocator.
_ANY_ORDER = "verify_asan_link_order=0"


def library_problem(library: Path = LIBRARY) -> tuple[str, str] | None:
    """Returns why jobs cannot load the library, and the remedy."""
    if not os.access(library, os.R_OK):
        return "is missing", "use the archive of ckptfs, or install it again with a C compiler"
    if re.search(r"[\s:$]", str(library)):  # LD_PRELOAD has no quoting
        return "has a space, colon or $ in its path", "install ckptfs in another directory"
    return None


def has_lane(arena: Path) -> bool:
    """Returns whether a job can use the direct lane."""
    return os.path.exists(arena / TICKETS) and not library_problem()


def lane_variables(arena: Path, device: int) -> dict[str, str]:
    """Returns the variable that names a mount's arena to the library, unless the job cannot use the lane."""
    return {ARENA_VARIABLE: f"{os.minor(device)}:{arena}"} if has_lane(arena) else {}


def with_library(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns an environment that also preloads the library."""
    return {
        **environ,
        "LD_PRELOAD": ":".join(filter(None, [environ.get("LD_PRELOAD"), str(LIBRARY)])),
        "ASAN_OPTIONS": ":".join(filter(None, [environ.get("ASAN_OPTIONS"), _ANY_ORDER])),
    }


def without_library(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns an environment without the additions of another `ckptfs run`, of any installation."""
    clean = dict(environ)
    additions = {"LD_PRELOAD": rf"[ :]?[^ :]*/{re.escape(LIBRARY.name)}(?![^ :])"}
    if clean.pop(ARENA_VARIABLE, None) is not None:
        additions["ASAN_OPTIONS"] = rf":?{_ANY_ORDER}$"
    for name, pattern in additions.items():
        if clean.get(name) and (rest := re.sub(pattern, "", clean.pop(name))):
            clean[name] = rest
    return clean
