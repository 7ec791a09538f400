"""The simulated site, and the starts of one training run there."""

import itertools
import math
import os
import subprocess
import tempfile
from functools import cached_property
from pathlib import Path
from typing import NamedTuple, TextIO

from fs.fuse.library import LIBRARY
from tests.benchmarks.job_costs.measures import OURS
from tests.benchmarks.job_costs.nodes import Node, Step
from tests.cluster.network.net import Net
from tests.deploy.platforms import downloads, slurm
from tests.support.services.rgw import Rgw
from tests.support.slow_directory import MIB, SlowDirectory

RANKS, NODES = 3, "abcdef"


class Scale(NamedTuple):
    """*transfer_s*: the time that the store needs to write or to read one save."""

    rank_mib: int
    transfer_s: float

    @property
    def mib_s(self) -> float:
        return RANKS * self.rank_mib / self.transfer_s


class SimulatedSite:
    """Nodes and stores. Its processes and mounts end with the namespaces of this process."""

    def __init__(self, archive: Path, scale: Scale, log: TextIO) -> None:
        self.scale, self.log, self.numbers = scale, log, itertools.count(1)
        self.base = base = Path(tempfile.mkdtemp())
        os.chown(base, slurm.USER, slurm.USER)
        slurm.add_user(base, base)
        for name, source in {**downloads.python_with_torch(), "job": Path(__file__).parent}.items():
            (base / name).mkdir()
            subprocess.run(["mount", "-o", "bind,ro", source, base / name], check=True)
        subprocess.run(["tar", "-C", base, "-xf", archive], check=True)
        self.directory = SlowDirectory(base / "fsx", slurm.USER)
        self.net = Net(NODES)
        slurm.write_hosts(base / "hosts", self.net)
        self.nodes = [Node(self.net, name, base / "hosts") for name in NODES]

    @cached_property
    def s3(self) -> Rgw:
        """The gateway. Only the traffic from it to the nodes has a limit."""
        self.net.limit_hub(self.scale.mib_s * MIB * 8 / 1e6)
        return Rgw.start(self.base / "rgw", address=self.net.hub)

    def limit_directory(self, is_slow: bool) -> None:
        self.directory.limit(self.scale.mib_s if is_slow else math.inf)

    def command(self, program: str) -> list[str]:
        """Returns the command for a rank of the module *program*. The first call starts its server."""
        python, address = f"{self.base}/python/bin/python3", self.base / program
        if not address.exists():
            env = {
                "PYTHONPATH": f"{self.base}/libraries",
                "LD_PRELOAD": str(next((self.base / "ckptfs").rglob(LIBRARY.name))),
                "OMP_NUM_THREADS": "1",
                "HF_HUB_OFFLINE": "1",
            }
            server = [python, self.base / "job/rank_server.py", address, program]
            process = subprocess.Popen(server, env=env, stdout=subprocess.PIPE, stderr=self.log)
            assert process.stdout.readline(), f"the server of {program} has not started"
        return [python, "-S", f"{self.base}/job/task.py", str(address)]

    def replace_node(self, rank: int) -> None:
        """Gives a rank another node, with empty memory."""
        old = self.nodes[rank]
        self.keep_log(old)
        old.reboot()
        self.nodes[rank] = self.nodes.pop(RANKS)
        self.nodes.append(old)

    def keep_log(self, node: Node) -> None:
        print(f"== log of {node.name}\n{node.logs()}", file=self.log, flush=True)


class TrainingRun:
    """Saves to a new directory, or to *bucket*. *side*: without or with ckptfs."""

    def __init__(
        self, site: SimulatedSite, side: str, program: str = "dcp_rank", bucket: str = ""
    ) -> None:
        self._site, self._side, self._starts = site, side, 0
        self._id = str(next(site.numbers))
        self._command = site.command(program)
        self._env = {
            "PATH": "/usr/local/bin:/usr/bin:/usr/sbin",
            "HOME": str(site.base),
            "GLOO_SOCKET_IFNAME": "eth0",
            "SLURM_JOB_ID": self._id,
            "SLURM_STEP_ID": "0",
            "SLURM_STEP_NUM_NODES": str(RANKS),
        }
        out = str(site.directory.path / self._id)
        os.mkdir(out)
        self._plan = {"out": out, "bucket": "", "ranks": RANKS, "mib": site.scale.rank_mib}
        store = ["--over", out]
        if bucket:
            url = f"http://{site.net.hub}:{site.s3.port}"
            self._env |= site.s3.credentials_env()
            store = ["--durable", f"s3://{bucket}/run", "--s3-endpoint", url, "--mountpoint", out]
            if side != OURS:
                self._plan |= {"out": "run", "bucket": bucket, "endpoint": url}
        if side == OURS:
            options = "--size", "2GiB", "--listen", "eth0", "--kill-on-bad-exit"
            self._command[:0] = f"{site.base}/ckptfs/bin/ckptfs", "run", *store, *options, "--"

    def start_on_new_nodes(self, then: str) -> Step:
        for rank in range(RANKS):
            self._site.replace_node(rank)
        return self.start(then)

    def start(self, then: str) -> Step:
        """Starts a job that loads, and *then* does one of "exit", "idle", "save" and "save often"."""
        site, is_first = self._site, self._starts == 0
        plan = self._plan | {
            "then": then,
            "has_mount": self._side == OURS,
            "is_first": is_first,
            "interval_s": site.scale.transfer_s / 4,
            # It is part of no figure, and without ckptfs nothing happens meanwhile.
            "init_s": site.scale.transfer_s if self._side == OURS and not is_first else 0,
        }
        env = self._env | {"SLURM_RESTART_COUNT": str(self._starts)}
        self._starts += 1
        print(f"== job {self._id} {self._side}, start {self._starts}", file=site.log, flush=True)
        records = site.base / f"start-{self._id}-{self._starts}"
        return Step(site.nodes[:RANKS], self._command, plan, env, records, site.log)

    def stored_step(self) -> int:
        """Returns the newest whole save of DCP in the directory itself, or 0."""
        top = self._site.directory.on_server / self._id
        whole = (path for path in top.glob("step_*") if (path / ".metadata").exists())
        return max((int(path.name[5:]) for path in whole), default=0)
