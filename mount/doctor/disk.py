"""Checks the directory of `--disk`. It leaves no file there."""

import os
import shutil
import tempfile
from pathlib import Path

from fs import presence
from fs.errors import CkptfsError
from mount.console.output import size_text
from mount.doctor.findings import DoctorFinding, fail, ok, warn
from mount.system import disk_dir, mounts

_ADVICE = "choose a directory on a local disk with ext4 or XFS"
_DRAWBACKS = {
    "tmpfs": "its files use RAM",
    "ramfs": "its files use RAM",
    "overlay": "its files get no passthrough",
}


def check_disk(directory: str) -> list[DoctorFinding]:
    """Checks that a mount would accept a directory, and could write there."""
    path = Path(os.path.realpath(directory))
    try:
        disk_dir.check(directory)
        existing = path if presence.exists(path) else path.parent
        with tempfile.TemporaryFile(dir=existing, buffering=0) as file:
            file.write(b"\0")
            os.fsync(file.fileno())
        free_bytes = shutil.disk_usage(existing).free
    except CkptfsError as error:
        found, _, advice = str(error).removeprefix("disk ").rpartition("; ")
        return [fail("disk", found, advice)]
    except OSError as error:
        found = f"{path}: cannot be written: {error.strerror}"
        return [
            warn("disk", found, "repair it, or choose another; without it, files must fit into RAM")
        ]
    kind = mounts.filesystem_of(path)
    found = f"{path}: {kind}, {size_text(free_bytes)} free"
    if kind in _DRAWBACKS:
        return [warn("disk", f"{found}; {_DRAWBACKS[kind]}", _ADVICE)]
    return [ok("disk", found)]
