"""What a start notes in its run directory for whoever finds its RAM, and the job that uploads that RAM."""

import contextlib
import json
import os
import re
import shlex
from collections.abc import Collection

import msgspec

from mount.system.run_dir import RunDir

_JOINED = re.compile(r"\.s[0-9a-f]{6}$")


class JobMark(msgspec.Struct):
    """*options*: of its store and mount. *store_inode*: of a directory store. Release 0.5.0 notes nothing."""

    options: list[str] = []
    has_srun: bool = True
    store_inode: int = 0

    def write(self, run: RunDir) -> None:
        run.job_mark.touch(mode=0o600)
        with contextlib.suppress(OSError):  # the mount explains a full tmpfs
            run.job_mark.write_text(json.dumps(msgspec.structs.asdict(self)))

    @classmethod
    def read(cls, run: RunDir) -> JobMark:
        with contextlib.suppress(OSError, ValueError, TypeError):
            return cls(**json.loads(run.job_mark.read_text()))
        return cls()

    def upload_command(self, nodes: Collection[str]) -> str:
        """It names the nodes: a job on others would become the last owner of the store, and outdate their RAM."""
        nodes = {_JOINED.sub("", node) for node in nodes}
        command, count = shlex.join(["ckptfs", "run", *self.options]), len(nodes)
        names = ",".join(sorted(nodes))
        if self.has_srun:
            return f"srun -N {count} -n {count} -w {names} {command} -- true"
        if count == 1:
            return f"{command} -- true  # on {names}"
        return f"{command} --nodes {count} --node-rank RANK -- true  # on each of {names}, with RANK from 0"


def inode_of(directory: str) -> int:
    """Returns 0 if it is unknown."""
    with contextlib.suppress(OSError):
        return os.stat(directory).st_ino
    return 0


def joined_name(node: str, session: str) -> str:
    """Returns the name of a node in the cluster of another step. An earlier step may have used its own there."""
    return f"{node[:56]}.s{session[:6]}"


def own_node() -> str:
    return os.environ.get("SLURMD_NODENAME") or os.uname().nodename
