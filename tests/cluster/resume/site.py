"""Three nodes, of which one at a time is destroyed with its memory and replaced."""

import contextlib
import itertools
import os
import signal
import sys
from pathlib import Path

from tests.cluster.conftest import NodeMaker
from tests.frameworks import lib
from tests.support import harness
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE, wait_until

LOG = "train.log"


class Site:
    """Starts the nodes. *store*: a directory that serves as the object store. `nodes` has the oldest first."""

    def __init__(self, maker: NodeMaker, store: Path | None) -> None:
        maker.options = ("--durable", f"file://{store}") if store else ()
        self._maker = maker
        self._has_store = store is not None
        self._numbers = itertools.count(1)
        self.nodes: dict[str, Mount] = {}
        for _ in range(3):
            self._add()

    def _add(self) -> Mount:
        name = f"n{next(self._numbers)}"
        self.nodes[name] = self._maker.add(name)
        return self.nodes[name]

    def elected(self) -> str:
        """Returns the publishing node; without a store the oldest, which is the first candidate."""
        name, mount = next(iter(self.nodes.items()))
        if not self._has_store:
            return name

        def publisher() -> str:
            node = (mount.status()["durable"] or {}).get("publishing_node")
            return node if node in self.nodes else ""

        return wait_until(publisher, "an election")

    def wait_safe(self, name: str, run: str) -> None:
        mount = self.nodes[name]
        arguments = (str(mount.path / run), "--until", "replicated", "--timeout", DEADLINE, "-q")
        mount.cli("wait", *arguments)

    def destroy(self, name: str, job: lib.Process) -> None:
        """Ends a node and the job as a power failure does: files that are open there are never closed."""
        mount = self.nodes.pop(name)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(job.pid, signal.SIGSTOP)
        daemons = mount.supervisor_pid, mount.worker_pid
        for number, pid in itertools.product((signal.SIGSTOP, signal.SIGKILL), daemons):
            harness.kill_pid(pid, number)
        mount.abort()
        lib.kill_session(job)
        wait_until(lambda: not mount.pids(), "the end of the daemons")
        self._maker.mounts.remove(mount)
        mount.close()

    def refill(self) -> None:
        """Starts a node in place of a destroyed one."""
        self._add()

    def replace(self, name: str, run: str) -> Mount:
        """Starts a new node, and waits for the recovery from the loss of *name*."""
        mount = self._add()
        wait_until(lambda: name not in mount.ask("nodes")["nodes"], "the end of the lease", 0.1)
        # Only the waiting counts. The job chooses its checkpoint by itself.
        mount.cli("latest", str(mount.path / run), check=False)
        return mount


def start_logged(run: Path, *arguments: str | Path, **env: str) -> lib.Process:
    """Starts a Python script whose output is appended to a log in the directory *run*."""
    run.mkdir(exist_ok=True)
    with open(run / LOG, "ab") as log:
        return lib.start([sys.executable, *arguments], log, env=lib.LOOPBACK | env)
