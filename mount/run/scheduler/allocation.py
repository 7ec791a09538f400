"""Finds the job of a scheduler to which this process belongs."""

import contextlib
import math
import os
import re
import shutil
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path

from fs.errors import CkptfsError
from mount.run.scheduler.step import MAX_NODES, JobStep

_CPUS = re.compile(r"[0-9]+(?:\(x([0-9]{1,5})\))?")  # "72(x2),36" are three nodes
_OF_STEP = re.compile(r"SLURM_STEP_\w+")
_OF_RANK = re.compile(r"(GROUP_|PMI_|PET_NODE_|OMPI_COMM_WORLD_)RANK")
REMOTE_LAUNCHERS = "srun", "ssh", "pdsh", "aprun", "docker"
SCRIPT_BYTES = 64 << 10
# In a script, ssh and docker mostly fetch data or send a message. So they count only if they start a training.
_TRAINING = r"\b(?:(?:torchrun|deepspeed|accelerate)\s|python[0-9.]*\s[^;&|\n]{0,200}?(?:train|torch\.distributed))"
_IN_ITS_WORDS = r"""(?:\\[\s\S]|"[^"]*"|'[^']*'|[^;&|\n\\"'])*?(?:"[^"]*?|'[^']*?)?"""
_LAUNCH = re.compile(
    r"(?:^|[;&|({]|\b(?:do|then|else|if|until|while|exec|time))[ \t]*"
    rf"(srun|pdsh|aprun|(?:ssh|docker)(?=\s{_IN_ITS_WORDS}{_TRAINING}))\s",
    re.MULTILINE,
)
# The file PALS_APINFO begins with its version, and has the number of ranks at this offset (pals_header_t.npes).
_APINFO = struct.Struct("=i76xi")
_APINFO_VERSIONS = range(1, 6)


def own_variables(environ: Mapping[str, str], proc: Path = Path("/proc")) -> Mapping[str, str]:
    """Returns the variables that describe this process, for mount.run.scheduler.step."""
    environ = _without_submitter(environ, proc)
    if environ.get("SLURM_JOB_ID") and "PALS_LOCAL_SIZE" not in environ:
        # on a Cray, srun imitates most variables of PALS
        return {name: value for name, value in environ.items() if not name.startswith("PALS_")}
    if "PMI_SIZE" not in environ and (ranks := _ranks_of_pals(environ)):
        return {**environ, "PMI_SIZE": str(ranks)}
    return environ


def _ranks_of_pals(environ: Mapping[str, str]) -> int:
    """Returns the number of ranks of Cray's mpiexec, or 0. With PMIx, no variable has it."""
    with contextlib.suppress(KeyError, OSError, struct.error):
        with open(environ["PALS_APINFO"], "rb") as file:
            version, ranks = _APINFO.unpack(file.read(_APINFO.size))
        return int(ranks) if version in _APINFO_VERSIONS else 0
    return 0


def _without_submitter(environ: Mapping[str, str], proc: Path) -> Mapping[str, str]:
    """Leaves out the step and the rank that have submitted this batch script. sbatch passes all variables on."""
    job, task = environ.get("SLURM_JOB_ID", ""), environ.get("SLURM_TASK_PID", "")
    if not (job.isdecimal() and task.isdecimal() and environ.get("SLURM_STEP_ID")):
        return environ
    parent = re.search(r"^PPid:\s*([0-9]+)", _read(proc / task / "status"), re.MULTILINE)
    # No variable differs if both jobs have the same nodes. hidepid, `exec` and containers each hide one of the signs.
    is_batch = (
        (parent and f"[{job}.batch]" in _read(proc / parent[1] / "cmdline"))
        or f"/job{job.zfill(5)}/slurm_script\0" in _read(proc / task / "cmdline")
        or f"/job_{job}/step_batch" in _read(proc / "self/cgroup")
    )
    if not is_batch:
        return environ
    inherited = _read(proc / task / "environ").split("\0")
    # mpirun in this script may give a process the same rank again, but then with another namespace or descriptor
    marks = [name for name in ("PMIX_NAMESPACE", "PMI_FD") if name in environ]
    is_launched = any(f"{name}={environ[name]}" not in inherited for name in marks)
    is_alone = allocated_nodes(environ) == 1 and not is_launched
    return {
        name: value
        for name, value in environ.items()
        if not _OF_STEP.fullmatch(name)
        and not (is_alone and _OF_RANK.fullmatch(name) and f"{name}={value}" in inherited)
    }


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):
        return os.fsdecode(path.read_bytes())
    return ""


def allocated_nodes(environ: Mapping[str, str]) -> int:
    """Returns the number of nodes of a Slurm job, whatever those of its step are; 0 if it is unknown."""
    counts = _CPUS.findall(environ.get("SLURM_JOB_CPUS_PER_NODE", ""))
    return min(MAX_NODES, sum(int(count or 1) for count in counts))


def in_shared_directory(step: JobStep, environ: Mapping[str, str]) -> JobStep:
    """Returns a step under --over. One that leaves nodes of its job free forms a cluster, which further steps join."""
    nodes = allocated_nodes(environ)
    has_room = step.step not in ("", "batch") and nodes > step.nodes
    if has_room and step.nodes == 1:
        from mount.forming.etcd.etcd_process import find_etcd  # slow to import

        try:
            find_etcd()
        except CkptfsError:
            has_room = False
    return step._replace(shares_store=True, job_nodes=nodes if has_room else 0)


def job_of(environ: Mapping[str, str], step: JobStep) -> str:
    """Returns a name that all steps of a job share, and no task of the same array; "" if there is none."""
    # each component of a heterogeneous job has an ID of its own
    if number := environ.get("SLURM_JOB_ID_HET_GROUP_0") or environ.get("SLURM_JOB_ID"):
        name = f"{environ.get('SLURM_CLUSTER_NAME') or 'slurm'}-{number}"
    else:
        name = environ.get("PBS_JOBID") or step.job
    return re.sub(r"[^!-~]", "_", name)


def restarts_of(environ: Mapping[str, str]) -> int:
    """Returns how often Slurm has requeued the job, also for a step whose nodes come from flags or from mpirun."""
    count = environ.get("SLURM_RESTART_COUNT", "")
    return int(count[:9]) if count.isdecimal() else 0


def time_limit_s(environ: Mapping[str, str]) -> float:
    """Returns when the scheduler ends the job, in seconds since the epoch; infinity if that is unknown."""
    end = environ.get("SLURM_JOB_END_TIME", "")
    return float(end) if end.isdecimal() else math.inf


def why_ranks_miss_mount(step: JobStep, command: Sequence[str]) -> str:
    """Returns why a command may start ranks that are not its children, and the remedy; or ""."""
    launcher = os.path.basename(command[0])
    if step.nodes == 1 and step.step in ("", "batch"):  # otherwise srun has started this script
        lines = [*list(command[2:3]) * launcher.endswith("sh"), *map(_script_at, command[:2])]
        if call := _LAUNCH.search(re.sub(r"(?m)(^|\s)#.*", "", "\n".join(lines))):
            launcher = call[1]
    if launcher in REMOTE_LAUNCHERS or (step.nodes == 1 and _is_remote_mpi(command[0])):
        return f"the ranks of {launcher} would not see a mount; put `ckptfs run` after {launcher}"
    if step.idle_nodes:
        return (
            "ranks on the job's other nodes would not see a mount; put `ckptfs run` after srun or mpirun, or pass "
            "--nodes 1 if only this node uses the directory"
        )
    return ""


def _script_at(path: str) -> str:
    """Returns the beginning of a shell script; "" for any other word of a command."""
    if os.path.isfile(path):
        with contextlib.suppress(OSError), open(path, errors="replace") as file:
            text = file.read(SCRIPT_BYTES)
            if path.endswith(".sh") or re.match(r"#!.*sh\b", text):
                return text
    return ""


def _is_remote_mpi(program: str) -> bool:
    """Under PBS, mpiexec uses all nodes of the job. That of Cray leaves even local ranks to a daemon."""
    if os.path.basename(program) not in ("mpiexec", "mpirun"):
        return False
    hosts = set(_read(Path(os.environ.get("PBS_NODEFILE", ""))).split())
    return len(hosts) > 1 or "pals" in Path(os.path.realpath(shutil.which(program) or "/")).parts
