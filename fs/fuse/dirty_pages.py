"""Makes the kernel write back the pages that a mapping has changed, as NFS does at a lock and at its end.

Invariant: a child process asks for that. The call waits for this worker's replies, and SIGKILL does not end it. In a
thread it would keep a dead worker from exiting, and so the next one from answering.
"""

import errno
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

from fs.errors import FsError
from fs.fuse import protocol
from fs.threads import run_in_thread
from fs.types import InodeNumber

# ENOENT: the kernel has forgotten the node id
_SEND = "import os\ntry: os.write(1, os.read(0, 4096))\nexcept FileNotFoundError: pass"


def has_mapping(pid: int, number: InodeNumber) -> bool | None:
    """Returns whether a thread has a shared mapping of a file. None: /proc does not show it."""
    try:
        maps = Path(f"/proc/{pid}/maps").read_bytes()
    except OSError:
        return None
    return re.search(rb"s \w+ \w+:\w+ %d " % int(number), maps) is not None


async def write_back(device_fd: int, node: int) -> None:
    """Returns when the worker has got the dirty pages of a node id. Raises OSError."""
    command, message = [sys.executable, "-IS", "-c", _SEND], protocol.drop_pages_notification(node)
    send = partial(subprocess.run, command, input=message, stdout=device_fd, check=False)
    if (await run_in_thread(send, abandon_on_cancel=True)).returncode:
        raise FsError(errno.EIO, f"cannot write back the mapped pages of inode {node}")
