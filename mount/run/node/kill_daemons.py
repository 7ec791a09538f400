"""Ends the daemons of a job's node at once, as Slurm does when it kills a step.

An orderly unmount hands the node's duties and its member of etcd to the other nodes, one node at a time. When all nodes
end, that only takes time, and leaves the next start one copy of etcd's database in place of three.
"""

import contextlib
import os
import signal
import time
from pathlib import Path

from fs.errors import CkptfsError
from mount.cli.status import agent_report
from mount.system.run_dir import RunDir

EXIT_S, POLL_S = 30.0, 0.005


def halt(run: RunDir) -> None:
    """Leaves a dead mount. Its files and its claim on the store stay. Raises CkptfsError."""
    if (state := run.supervisor()) is None:
        return
    supervisor, agent = run.supervisor_pid(), agent_report(run) or {}
    children = [state.worker_pid, state.standby_pid, agent.get("agent_pid")]
    pids = [supervisor, *(pid for pid in children if pid and _parent(pid) == supervisor)]
    with contextlib.suppress(ProcessLookupError):
        os.killpg(os.getpgid(supervisor), signal.SIGKILL)  # or its standby would take over
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    pids += filter(None, [agent.get("etcd_pid")])  # the kernel kills it with its agent
    deadline_s = time.monotonic() + EXIT_S
    while any(_parent(pid) is not None for pid in pids):
        if time.monotonic() > deadline_s:
            raise CkptfsError(f"its daemons have not exited within {EXIT_S:.0f} s")
        time.sleep(POLL_S)


def _parent(pid: int) -> int | None:
    """Returns None once all threads of a process have exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    state, parent, threads = fields[0], int(fields[1]), int(fields[17])
    return None if state == b"Z" and threads <= 1 else parent
