"""Reads the place of this process in a Slurm job from the environment. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from mount.config.settings import ConfigError

_NUMBER = re.compile(r"[0-9]{1,10}")
_UNSAFE = re.compile(r"[^A-Za-z0-9._-]")


class SlurmStep(NamedTuple):
    """One task of a job step. A batch script counts as a step on one node.

    job: unique among all clusters that share a home directory
    restarts: how often the job was requeued
    idle_nodes: nodes of a batch script's job on which it does not run
    """

    job: str
    step: str
    restarts: int
    nodes: int
    rank: int
    node: str
    idle_nodes: int = 0

    @classmethod
    def of(cls, environ: Mapping[str, str], host: str) -> SlurmStep | None:
        """Returns None outside of Slurm. Raises ConfigError."""

        def number(*names: str, default: int) -> int:
            name = next((name for name in names if environ.get(name)), None)
            if name is not None and not _NUMBER.fullmatch(environ[name]):
                raise ConfigError(f"{name} = {environ[name]!r}: not a number; leave it to Slurm")
            return default if name is None else int(environ[name])

        if not environ.get("SLURM_JOB_ID"):
            return None
        cluster = _UNSAFE.sub("_", environ.get("SLURM_CLUSTER_NAME") or "slurm")
        job = f"{cluster}-{number('SLURM_JOB_ID', default=0)}"
        restarts = number("SLURM_RESTART_COUNT", default=0)
        if (step := number("SLURM_STEP_ID", default=-1)) < 0:
            others = number("SLURM_JOB_NUM_NODES", "SLURM_NNODES", default=1) - 1
            return cls(job, "batch", restarts, 1, 0, host, max(0, others))
        nodes = number("SLURM_STEP_NUM_NODES", "SLURM_NNODES", default=1)
        tasks = number("SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", default=nodes)
        rank = number("SLURM_PROCID", "SLURM_NODEID", default=0)
        if tasks != nodes or rank >= nodes:
            raise ConfigError(
                f"this job step has {tasks} tasks on {nodes} nodes, but `ckptfs run` must run once on each node: "
                "pass --ntasks-per-node=1 to srun, and let the command start the ranks, as torchrun does"
            )
        node = _UNSAFE.sub("_", environ.get("SLURMD_NODENAME") or f"{host}-{rank}")
        return cls(job, str(step), restarts, nodes, rank, node)
