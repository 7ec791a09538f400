"""Nodes of a user without root that can lose their power: all their processes end, and their /dev/shm is gone."""

import os
import shlex
from concurrent.futures import ThreadPoolExecutor

from tests.mount.run.node.test_containers import UID, Account
from tests.support.harness import Mount
from tests.support.slow_directory import SlowDirectory
from tests.support.waiting import DEADLINE_S, NEVER_S, wait_until


class LosableNodes:
    """They share `home` and `store`. With *mib_s*, the store is like NFS. The test reads it as `on_server`."""

    def __init__(self, mib_s=None):
        self._place = Mount.prepare()
        self._account, base = Account(self._place.base), self._place.base
        self.home, self.source = base / "other", base / "source"
        os.chown(self.home, UID, UID)
        self._slow = mib_s and SlowDirectory(base / "slow", UID)
        self.store = self.on_server = self._account.store
        if self._slow:
            self._slow.limit(mib_s)
            self.store, self.on_server = self._slow.path, self._slow.on_server
        self._threads = ThreadPoolExecutor(8)
        self._nodes = {}
        self._starts = 0

    def start(self, nodes, script, prefix="ckptfs run --over ."):
        """Runs a script in the store on new *nodes*, as the next start of a requeued job. *prefix* may be empty."""
        if prefix:
            prefix += " --listen 127.0.0.1 --" if len(nodes) > 1 else " --"
        for rank, node in enumerate(nodes):
            line = f"""export HOME={self.home} SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_RESTART_COUNT={self._starts}
                export SLURM_STEP_NUM_NODES={len(nodes)} SLURM_STEP_NUM_TASKS={len(nodes)}
                export SLURM_PROCID={rank} SLURMD_NODENAME={node} AWS_EC2_METADATA_DISABLED=true
                cd {self.store}; set +e
                ({prefix} sh -ec {shlex.quote(script)} > ~/{node}.output 2>&1; echo $? > ~/{node}.status) &
                read _ < ~/{node}.power; cat /dev/shm/ckptfs-*/*/log > ~/{node}.log; true"""
            os.mkfifo(power := self.home / f"{node}.power")
            switch = os.open(power, os.O_RDWR)
            running = self._threads.submit(self._account.run, line, limit_s=2 * NEVER_S)
            self._nodes[node] = switch, running
        self._starts += 1

    def _text(self, name):
        path = self.home / name
        return path.read_text(errors="replace") if path.exists() else ""

    def until(self, condition, what, every_s=0.05, limit_s=DEADLINE_S):
        """Waits for a condition. Fails if a job ends before."""

        def is_met():
            ended = [node for node in self._nodes if self._text(f"{node}.status")]
            result = condition()
            assert result or not ended, f"the job has ended before {what}"
            return result

        wait_until(is_met, what, every_s, limit_s=limit_s)

    def finish(self, node):
        """Returns the exit status and the output of a node's job."""
        wait_until(lambda: self._text(f"{node}.status"), "the job's end", 0.1, limit_s=NEVER_S)
        self.lose(node)
        return int(self._text(f"{node}.status")), self._text(f"{node}.output")

    def lose(self, nodes):
        lost = [self._nodes.pop(node) for node in nodes]
        for switch, _ in lost:
            os.write(switch, b"\n")
        for switch, running in lost:
            running.result()
            os.close(switch)

    def report(self):
        names = sorted(
            path.name for end in ("output", "log") for path in self.home.glob(f"?.{end}")
        )
        return "".join(f"-- {name}\n{self._text(name)[-3000:]}" for name in names)

    def close(self):
        try:
            self.lose(list(self._nodes))
            print(self.report())
        finally:
            self._threads.shutdown()
            if self._slow:
                self._slow.close()
            self._place.close()
