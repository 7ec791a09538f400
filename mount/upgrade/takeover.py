"""Checks whether a worker of this version can take over a running mount.

Invariant: the check changes nothing and does not open the index, which the running worker has locked.
"""

import contextlib
import json
from pathlib import Path

from fs.errors import CkptfsError
from fs.metadata.database import SCHEMA_VERSION, read_version
from mount import VERSION
from mount.system.shared_state import SHARED_FORMAT, SHARED_FORMAT_WITH_LOCKS

FORMATS_FILE = "index/formats.json"
# a mount of 0.1.0 does not write the file
_UNRECORDED = {"shared state": 1, "etcd": 4, "peer protocol": 6}


def _own_formats(in_cluster: bool) -> dict[str, int]:
    formats = {"index": SCHEMA_VERSION, "shared state": SHARED_FORMAT}
    if in_cluster:
        from replicator.cluster import schema  # slow to import
        from replicator.cluster.transport import messages

        formats |= {"etcd": schema.FORMAT, "peer protocol": messages.VERSION}
    return formats


def record_formats(run_dir: Path, *, in_cluster: bool) -> None:
    """Records the formats of a new mount for its later workers."""
    with contextlib.suppress(OSError):  # a full index must stay mountable
        formats = _own_formats(in_cluster)
        if in_cluster:
            formats["shared state"] = SHARED_FORMAT_WITH_LOCKS
        (run_dir / FORMATS_FILE).write_text(json.dumps(formats))


def require_same_formats(run_dir: Path, *, in_cluster: bool) -> None:
    """Raises CkptfsError if the running mount uses another format than this version."""
    used: dict[str, int | None] = dict(_UNRECORDED)
    with contextlib.suppress(FileNotFoundError, ValueError):
        used |= json.loads((run_dir / FORMATS_FILE).read_bytes())
    used["index"] = read_version(run_dir / "index/index.sqlite")
    if used["index"] is None:
        return  # the mount has got a new arena
    if in_cluster and used["shared state"] == SHARED_FORMAT_WITH_LOCKS:
        used["shared state"] = SHARED_FORMAT  # this worker serves both
    for name, own in _own_formats(in_cluster).items():
        if used[name] not in (own, None):
            raise CkptfsError(
                f"the mount uses {name} format {used[name]}, and ckptfs {VERSION} uses {own}: install the version "
                "that mounted it, or unmount and mount again as the changelog describes"
            )
