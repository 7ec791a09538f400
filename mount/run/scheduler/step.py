"""Reads the place of this process in a job from flags and from the variables of its launcher. Pure."""

import contextlib
import hashlib
import re
from collections.abc import Mapping
from typing import NamedTuple

from mount.config.settings import ConfigError

MAX_NODES = 100_000
FLAGS_REMEDY = "start `ckptfs run` once on each node, with --nodes COUNT --node-rank RANK"
UNKNOWN_LAUNCHER = f"if ckptfs does not know the launcher of this job's ranks, {FLAGS_REMEDY}"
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
_MPICH = _Launcher("PMI_SIZE", "PMI_RANK")  # also Intel MPI, and srun --mpi=pmi2
_PALS = _Launcher("PMI_SIZE", "PALS_RANKID", "PALS_APID")  # mpiexec and aprun of HPE Cray
_PLAIN = _Launcher("WORLD_SIZE", "RANK")
_LAUNCHERS = (
    _OPEN_MPI,
    _PALS,
    _MPICH,
    _KUBEFLOW,
    _Launcher("SKYPILOT_NUM_NODES", "SKYPILOT_NODE_RANK", "SKYPILOT_TASK_ID"),
    _Launcher("GROUP_WORLD_SIZE", "GROUP_RANK"),  # torchrun sets them for its children
    _PLAIN,
)
_COUNTING_TASKS = _OPEN_MPI, _PALS, _MPICH, _PLAIN  # the others count nodes
_TASKS_ON_NODE = (
    _Launcher("OMPI_COMM_WORLD_LOCAL_SIZE", _OPEN_MPI.rank, _OPEN_MPI.job),
    _Launcher("PALS_LOCAL_SIZE", _PALS.rank, _PALS.job),
    _Launcher("PMI_LOCAL_SIZE", _PALS.rank, _PALS.job),
    _Launcher("MPI_LOCALNRANKS", _MPICH.rank),
)
_REPEATED = re.compile(r"([0-9]{1,6})(?:\(x([0-9]{1,6})\))?")


class NodeTasks(NamedTuple):
    """The tasks that one call of a launcher has started on this node. *rank*: of this one. *launch*: that call."""

    size: int = 1
    rank: int = 0
    launch: str = ""


class JobStep(NamedTuple):
    """One node's place in one start of a job. A batch script of Slurm counts as a step on one node.

    job: unique under Slurm; "" if the launcher does not name its jobs
    step: "" unless Slurm has started this process
    restarts: how often Slurm has requeued the job
    idle_nodes: nodes of a batch script's job on which it does not run
    may_be_alone: only variables suggest a cluster, and the job may give each node its own store
    elastic_nodes: the limit of an elastic job, which starts with at least *nodes*, all of rank 0; otherwise 0
    rendezvous: the host at which the ranks meet, if a variable names another than this one
    share: how many of *nodes* this node stands for. mpirun counts only tasks, and a node with several has rank 0
    shares_store: other jobs may use the directory at the same time (--over)
    job_nodes: the nodes of the allocation, if further steps may join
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
    share: int = 1
    shares_store: bool = False
    job_nodes: int = 0

    @property
    def most_nodes(self) -> int:
        return self.elastic_nodes or max(self.nodes, self.job_nodes)

    @property
    def takes_latecomers(self) -> bool:
        """Whether nodes can come after the start. Slurm adds no task to a step."""
        return not self.step and self.share == 1

    @property
    def lacks_launcher(self) -> bool:
        """Whether neither flags nor variables tell of other nodes. An unknown launcher may have started some."""
        return self.most_nodes == 1 and self.step in ("", "batch")

    @property
    def key(self) -> str:
        """A word that is the same on all nodes of the step."""
        text = ascii((self.job, self.step, self.restarts, self.nodes, self.elastic_nodes))
        return hashlib.sha256(text.encode()).hexdigest()[:12]


def lone_step(host: str) -> JobStep:
    """Returns the step of a process without a launcher."""
    return JobStep("", "", 0, 1, 0, host)


def find_step(
    environ: Mapping[str, str], host: str, nodes: int | None = None, rank: int | None = None
) -> JobStep:
    """Returns this node's step. *nodes* and *rank*: the flags, which override variables. Raises ConfigError."""
    if nodes is None and rank is None:
        return _of_variables(environ, host)
    if nodes == 1 and rank is None:
        rank = 0
    number = environ.get("PALS_NODEID", "")
    if rank is None and _PALS.nodes not in environ and _NUMBER.fullmatch(number):
        rank = int(number)  # mpiexec gives all nodes the same flags
    if nodes is None or rank is None:
        step = _of_variables(environ, host)
        if step.nodes == 1:
            raise ConfigError(
                "no launcher has set its variables; pass both --nodes and --node-rank"
            )
        if step.share > 1:
            if rank is not None:
                raise ConfigError("--node-rank: the launcher counts only tasks; also pass --nodes")
            return step._replace(may_be_alone=False)
        nodes, rank = nodes or step.nodes, step.rank if rank is None else rank
    if rank >= nodes:
        raise ConfigError(f"node rank {rank}: must be below the number of nodes, {nodes}")
    job, node = environ.get(_KUBEFLOW.job, ""), _node_name(host, rank)
    return JobStep(job, "", 0, nodes, rank, node, rendezvous=_rendezvous(environ))


def find_tasks(environ: Mapping[str, str]) -> NodeTasks:
    """Returns the tasks that may share a mount with this one, whatever the flags say about nodes."""
    slurm = None
    with contextlib.suppress(ConfigError):
        slurm = _of_slurm(environ, "")
    launch = slurm.key if slurm else ""
    for launcher in _TASKS_ON_NODE:
        size, rank = (environ.get(name, "") for name in (launcher.nodes, launcher.rank))
        if _NUMBER.fullmatch(size) and _NUMBER.fullmatch(rank):
            job = environ.get(launcher.job, "")
            return NodeTasks(max(1, int(size)), int(rank), f"{launch} {job}")
    rank = environ.get("SLURM_PROCID", "")
    if slurm is None or slurm.step == "batch" or not _NUMBER.fullmatch(rank):
        return NodeTasks()
    return NodeTasks(max(1, _tasks_of_slurm(environ, slurm)), int(rank), launch)


def _tasks_of_slurm(environ: Mapping[str, str], step: JobStep) -> int:
    if ranks := environ.get("SLURM_GTIDS"):
        return ranks.count(",") + 1
    nodes = 0
    # "4(x2),1": four tasks on each of two nodes, and one on the third
    for tasks, repeats in _REPEATED.findall(environ.get("SLURM_STEP_TASKS_PER_NODE", "")):
        nodes += int(repeats or 1)
        if step.rank < nodes:
            return int(tasks)
    total = environ.get("SLURM_STEP_NUM_TASKS") or environ.get("SLURM_NTASKS") or "1"
    return -(-int(total) // step.nodes)


def _of_variables(environ: Mapping[str, str], host: str) -> JobStep:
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
        share = find_tasks(environ).size if launcher in _COUNTING_TASKS else 1
        if nodes <= share or rank >= nodes:
            break
        if launcher is _PLAIN and environ.get("SLURM_JOB_NUM_NODES") == "1":
            break  # the batch script has counted its GPUs
        return JobStep(
            job,
            "",
            0,
            nodes,
            rank if share == 1 else 0,
            _node_name(host, rank),
            share=share,
            may_be_alone=True,
            rendezvous=_rendezvous(environ),
        )
    return slurm or lone_step(host)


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
    if tasks != nodes:
        rank = number("SLURM_NODEID", default=0)
    if not rank < nodes <= MAX_NODES:
        raise ConfigError(
            f"the variables of Slurm name node {rank} of {nodes}; leave them to Slurm, or pass --nodes and --node-rank"
        )
    # mpirun of MPICH gives all ranks the SLURMD_NODENAME of the batch script
    name = (
        host.partition(".")[0] if "MPI_LOCALNRANKS" in environ else environ.get("SLURMD_NODENAME")
    )
    node = _UNSAFE.sub("_", name or _node_name(host, rank))
    return JobStep(job, str(step), restarts, nodes, rank, node)
