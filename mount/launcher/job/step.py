"""Reads the place of this process in a job from flags and from the variables of its launcher. Pure."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import NamedTuple

from mount.config.settings import ConfigError

MAX_NODES = 100_000
_MAX_STEP = 0xFFFFFFF0  # SLURM_MAX_NORMAL_STEP_ID
_NUMBER = re.compile(r"[0-9]{1,10}")
_FIXED_COUNT = re.compile(r"([0-9]{1,5})(:\1)?")  # torchrun also accepts MIN:MAX
_RANGE = re.compile(r"([1-9][0-9]{0,4}):([0-9]{1,5})")
_OWN_HOST = re.compile(r"localhost|127\.|0\.0\.0\.0|\[?::1?(\]|$)")
_UNSAFE = re.compile(r"[^A-Za-z0-9._-]")
_HOST_CHARACTERS = 56  # the name of a node has at most 64


class _Launcher(NamedTuple):
    """The names of a launcher's variables."""

    nodes: str
    rank: str
    job: str = ""


_OPEN_MPI = _Launcher("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK", "PMIX_NAMESPACE")
_KUBEFLOW = _Launcher("PET_NNODES", "PET_NODE_RANK", "PET_RDZV_ID")  # it sets them for torchrun
_PLAIN = _Launcher("WORLD_SIZE", "RANK")
_LAUNCHERS = (
    _OPEN_MPI,
    _Launcher("PMI_SIZE", "PMI_RANK"),  # mpirun of MPICH and Intel MPI
    _KUBEFLOW,
    _Launcher("SKYPILOT_NUM_NODES", "SKYPILOT_NODE_RANK", "SKYPILOT_TASK_ID"),
    _Launcher("GROUP_WORLD_SIZE", "GROUP_RANK"),  # torchrun sets them for its children
    _PLAIN,
)


class JobStep(NamedTuple):
    """One node's place in one start of a job. A batch script of Slurm counts as a step on one node.

    job: unique under Slurm; "" if the launcher does not name its jobs
    step: "" unless Slurm has started this process
    restarts: how often Slurm has requeued the job
    idle_nodes: nodes of a batch script's job on which it does not run
    may_be_alone: only variables suggest a cluster, and the job may give each node its own store
    elastic_nodes: the limit of an elastic job, which starts with at least *nodes*, all of rank 0; otherwise 0
    rendezvous: the host at which the ranks meet, if a variable names another than this one
    """

    job: str
    step: str
    restarts: int
    nodes: int
    rank: int
    node: str
    idle_nodes: int = 0
    may_be_alone: bool = False
    elastic_nodes: int = 0
    rendezvous: str = ""

    @property
    def most_nodes(self) -> int:
        return self.elastic_nodes or self.nodes

    @property
    def takes_latecomers(self) -> bool:
        """Whether nodes can come after the start. Slurm adds no task to a step."""
        return not self.step

    @property
    def key(self) -> str:
        """A word that is the same on all nodes of the step."""
        text = ascii((self.job, self.step, self.restarts, self.nodes, self.elastic_nodes))
        return hashlib.sha256(text.encode()).hexdigest()[:12]


def find_step(
    environ: Mapping[str, str], host: str, nodes: int | None = None, rank: int | None = None
) -> JobStep | None:
    """Returns None without a launcher. *nodes* and *rank*: the flags, which override variables. Raises ConfigError."""
    if nodes is None and rank is None:
        return _of_variables(environ, host)
    if nodes == 1 and rank is None:
        rank = 0
    if nodes is None or rank is None:
        step = _of_variables(environ, host)
        if step is None or step.nodes == 1:
            raise ConfigError(
                "no launcher has set its variables; pass both --nodes and --node-rank"
            )
        nodes, rank = nodes or step.nodes, step.rank if rank is None else rank
    if rank >= nodes:
        raise ConfigError(f"node rank {rank}: must be below the number of nodes, {nodes}")
    job, node = environ.get(_KUBEFLOW.job, ""), _node_name(host, rank)
    return JobStep(job, "", 0, nodes, rank, node, rendezvous=_rendezvous(environ))


def _of_variables(environ: Mapping[str, str], host: str) -> JobStep | None:
    # mpirun starts its helpers with srun, so its ranks inherit the variables of a step that is not theirs
    slurm = None if environ.get(_OPEN_MPI.rank) else _of_slurm(environ, host)
    if slurm is not None and slurm.nodes > 1:
        return slurm
    for launcher in _LAUNCHERS:
        if launcher is _KUBEFLOW and (elastic := _of_elastic(environ, host)):
            return elastic
        count = _FIXED_COUNT.fullmatch(environ.get(launcher.nodes, ""))
        number = _NUMBER.fullmatch(environ.get(launcher.rank, ""))
        if count is None or number is None:
            continue
        nodes, rank, job = int(count[1]), int(number[0]), environ.get(launcher.job, "")
        if nodes == 1 or rank >= nodes:
            break
        if launcher is _PLAIN and environ.get("SLURM_JOB_NUM_NODES") == "1":
            break  # the batch script has counted its GPUs
        return JobStep(
            job,
            "",
            0,
            nodes,
            rank,
            _node_name(host, rank),
            may_be_alone=True,
            rendezvous=_rendezvous(environ),
        )
    return slurm


def _of_elastic(environ: Mapping[str, str], host: str) -> JobStep | None:
    """torchrun gives these nodes their ranks only when they meet."""
    if (limits := _RANGE.fullmatch(environ.get(_KUBEFLOW.nodes, ""))) is None:
        return None
    least, most = map(int, limits.groups())
    if most < max(2, least) or (least == most and environ.get(_KUBEFLOW.rank)):
        return None
    step = JobStep(environ.get(_KUBEFLOW.job, ""), "", 0, least, 0, _node_name(host, 0))
    return step._replace(
        may_be_alone=least > 1, elastic_nodes=most, rendezvous=_rendezvous(environ)
    )


def _rendezvous(environ: Mapping[str, str]) -> str:
    names = "PET_RDZV_ENDPOINT", "PET_MASTER_ADDR", "MASTER_ADDR"
    address = next(filter(None, map(environ.get, names)), "")
    return "" if _OWN_HOST.match(address) else _UNSAFE.sub("_", address)


def unique_name(node: str, nonce: str) -> str:
    """Returns a name for a node whose host and rank another node may have, or have had."""
    return f"{node[:_HOST_CHARACTERS]}-{nonce[:6]}"


def _node_name(host: str, rank: int) -> str:
    return _UNSAFE.sub("_", f"{host[:_HOST_CHARACTERS]}-{rank}").lstrip("._-")


def _of_slurm(environ: Mapping[str, str], host: str) -> JobStep | None:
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
    # Slurm 26.05 gives a batch script the step -5, and the shell of salloc -6. Unsigned, these are just below 2**32.
    is_negative = re.fullmatch(r"-[0-9]{1,10}", environ.get("SLURM_STEP_ID", ""))
    step = -1 if is_negative else number("SLURM_STEP_ID", default=-1)
    if not 0 <= step <= _MAX_STEP:
        others = number("SLURM_JOB_NUM_NODES", "SLURM_NNODES", default=1) - 1
        return JobStep(job, "batch", restarts, 1, 0, host, max(0, others))
    nodes = number("SLURM_STEP_NUM_NODES", "SLURM_NNODES", default=1)
    tasks = number("SLURM_STEP_NUM_TASKS", "SLURM_NTASKS", default=nodes)
    rank = number("SLURM_PROCID", "SLURM_NODEID", default=0)
    if tasks != nodes or not rank < nodes <= MAX_NODES:
        raise ConfigError(
            f"this job step has {tasks} tasks on {nodes} nodes, but `ckptfs run` must run once on each node: "
            "pass --ntasks-per-node=1 to srun, and let the command start the ranks, as torchrun does"
        )
    node = _UNSAFE.sub("_", environ.get("SLURMD_NODENAME") or _node_name(host, rank))
    return JobStep(job, str(step), restarts, nodes, rank, node)
