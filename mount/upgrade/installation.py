"""Checks whether a restart of a mount would start the installation that runs this command.

Invariant: nothing from the supervisor's command line is executed, because root may ask about the mount of another user.
"""

import contextlib
import os
from pathlib import Path

from fs.errors import CkptfsError
from mount.system import isolated
from mount.system.run_dir import RunDir


def require_same_installation(run: RunDir) -> None:
    """Raises CkptfsError unless the supervisor starts its workers with the Python and the code of this command.

    A supervisor keeps both paths for good. The path of the code contains the version of Python.
    """
    words = Path(f"/proc/{run.supervisor_pid()}/cmdline").read_bytes().split(b"\0")
    python, _, script = map(os.fsdecode, words[:3])
    own_python, _, own_script, _ = isolated.command("")
    with contextlib.suppress(OSError):  # its installation was deleted
        # an environment has several names for its Python
        is_same_python = Path(python).parent.samefile(Path(own_python).parent)
        if is_same_python and os.path.samefile(script, own_script):
            return
    raise CkptfsError(
        f"{run.mountpoint()}: not restarted, and still running: it was mounted by another installation of ckptfs "
        f"({python} with {Path(script).parents[2]}); to change to this one, unmount and mount again"
    )
