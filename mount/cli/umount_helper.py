"""umount.fuse.ckptfs: uploads the remaining files before umount(8) unmounts. Its script then runs `umount -i`.

umount(8) does not run it for a plain `umount /ckpt`; mount.daemon.last_drain covers that.

Invariant: installed helpers outlive an upgrade, and run `main` of this module, so both keep their names.
"""

import sys

from fs.errors import CkptfsError
from mount.cli.mount import drain_with_progress
from mount.cli.unsaved import unsaved_line
from mount.config import active
from mount.console.output import count_text, say_error, say_some, say_warnings
from mount.protocol.requests import DrainRequest
from mount.system import run_dir

# lazy and forced unmounts must not wait, and the paths of another namespace mean other mounts here
_AT_ONCE = frozenset({"-l", "-f", "-N"})


def main() -> None:
    """Drains the mount in the arguments of umount(8), unless only a bind mount of it ends."""
    if len(sys.argv) < 2 or not _AT_ONCE.isdisjoint(sys.argv[2:]):
        return
    try:
        run = run_dir.find_live(sys.argv[1])
        if isinstance(run, run_dir.BindMount) or run.is_of_job() or not run.is_own():
            return
        settings = active.read(run).settings
    except CkptfsError:
        return  # a dead mount has nothing to wait for
    if settings.durable or settings.cluster:
        answer = drain_with_progress(run, DrainRequest(), quiet=False)
        say_warnings([] if answer is None else answer.rescue_lines())
        if answer is not None and answer.unsaved_count:
            changes = count_text(answer.unsaved_count, "change")
            say_error(
                f"{run.mountpoint()}: {changes} only on this node; the next mount uploads them:"
            )
            say_some([unsaved_line(each) for each in answer.unsaved], answer.unsaved_count)
