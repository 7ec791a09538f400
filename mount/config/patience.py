"""Decides how long a mount waits for the store, etcd, another node, memory or its own worker.

A job waits without a limit, as on a hard mount of NFS: its scheduler has the clock, and a signal ends each wait.
`ckptfs mount` has no scheduler above it, so it has deadlines, except for names: `os.path.isfile` and `glob` take an
error for a missing file.

Invariants:
- A timeout that the user has set keeps its meaning.
- These limits are for a part that is slow or silent. A refusal, such as a full quota, is an answer, and the plain
  setting says for how long it may last.
"""

import math
from collections.abc import Collection
from typing import NamedTuple

from mount.config.settings import Settings


class Patience(NamedTuple):
    """The limits in effect for the settings of the same names. Each may be infinite."""

    read_timeout_s: float
    full_wait_s: float
    umount_drain_s: float
    give_up_s: float
    lease_s: float  # of silence, after which a node counts as dead
    lookup_timeout_s: float  # read_timeout_s for a call that needs a name from etcd or the store


def patience_of(settings: Settings, given: Collection[str], *, is_job: bool) -> Patience:
    """*given*: the keys that the user has set."""
    limits_s = (
        math.inf if is_job and key not in given else getattr(settings, key)
        for key in Patience._fields[:-1]
    )
    lookup_timeout_s = settings.read_timeout_s if "read_timeout_s" in given else math.inf
    return Patience._make((*limits_s, lookup_timeout_s))
