"""Real DCP, the Trainer and megatron-core resume with other numbers of ranks, beside an evaluator.

A save with fewer ranks has fewer files and bytes than its predecessor, and the evaluator has loaded shards and saves
none. Neither is a reason to hold back or undo a finished save. The oracle is the same job in a plain directory.
"""

import contextlib
import json
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from fs.checkpoints.names import ASIDE
from tests.cluster.conftest import NodeMaker, make_cluster, nodes, store
from tests.cluster.resume.site import Site
from tests.deploy.platforms import downloads
from tests.deploy.platforms.training.programs import REQUIREMENTS
from tests.frameworks import lib
from tests.support.waiting import PROGRAM_S, wait_until

_ = make_cluster, nodes, store

CHECKPOINTS = {"dcp": "step_{}", "trainer": "checkpoint-{}", "megatron": "iter_{:07d}"}
POINTER = "latest_checkpointed_iteration.txt"


class Stage(NamedTuple):
    """One job of a run, from its start to SIGKILL.

    *has_evaluator*: an evaluator starts with the job. *spares_evaluator*: it outlives the job.
    *awaits_upload*: the job is killed only when the store has its saves.
    """

    ranks: int
    saves: int = 1
    has_evaluator: bool = False
    spares_evaluator: bool = False
    awaits_upload: bool = True


STAGES = (
    Stage(ranks=3, saves=2),
    Stage(ranks=2, has_evaluator=True),
    Stage(ranks=4, has_evaluator=True, spares_evaluator=True, awaits_upload=False),
    Stage(ranks=3),
)


class Outcome(NamedTuple):
    """*loads*: the step and the weights of each rank, and then of the evaluator."""

    loads: list[dict[str, Any]]
    saved_step: int


class Job:
    """Starts jobs/other_ranks_LIBRARY.py. *runs*: the directory of the run, as each rank sees it."""

    def __init__(
        self, library: str, runs: Sequence[Path], saves: int, scratch: Path, env: dict[str, str]
    ) -> None:
        self._meeting = Path(tempfile.mkdtemp(dir=scratch))
        self._log = self._meeting / "log"
        self._processes: list[lib.Process] = []
        script = lib.JOBS / f"other_ranks_{library}.py"
        env = env | lib.LOOPBACK | {"WORLD_SIZE": str(len(runs)), "MEETING_DIR": str(self._meeting)}
        with open(self._log, "ab") as log:
            for rank, run in enumerate(runs):
                own = {"RANK": str(rank), "LOCAL_RANK": str(rank)}
                command = sys.executable, script, run, str(saves)
                self._processes.append(lib.start(command, log, cwd=scratch, env=env | own))

    def wait_for(self, event: str) -> list[Any]:
        """Returns the report of each rank about "loaded" or "saved". Fails at once if a rank exits."""
        reports = [self._meeting / f"{event}-{rank}" for rank in range(len(self._processes))]

        def have_reported() -> bool:
            assert all(rank.poll() is None for rank in self._processes), self._log.read_text()
            return all(report.exists() for report in reports)

        wait_until(have_reported, f"all ranks have {event}", limit_s=PROGRAM_S)
        return [json.loads(report.read_text()) for report in reports]

    def let_train(self) -> None:
        (self._meeting / "continue").touch()

    def kill(self) -> None:
        while self._processes:
            lib.kill_session(self._processes.pop())


def run_stages(
    start: Callable[[Sequence[Path], int], Job], runs: Sequence[Path]
) -> Iterator[Outcome]:
    """Yields after the last save of each job, and kills that job afterwards. *runs*: the run on each node."""
    with contextlib.ExitStack() as at_end:
        for stage in STAGES:
            with contextlib.ExitStack() as at_kill:
                job = start([runs[rank % len(runs)] for rank in range(stage.ranks)], stage.saves)
                at_kill.callback(job.kill)
                evaluated = []
                if stage.has_evaluator:
                    evaluator = start(runs[-1:], 0)
                    (at_end if stage.spares_evaluator else at_kill).callback(evaluator.kill)
                    evaluated = evaluator.wait_for("loaded")
                loads = job.wait_for("loaded") + evaluated
                job.let_train()
                yield Outcome(loads, job.wait_for("saved")[0])


def install_megatron() -> Path:
    """Returns a directory with megatron-core. The environment of the tests has all its dependencies."""
    (pin,) = (line for line in REQUIREMENTS.read_text().splitlines() if "megatron-core==" in line)

    def fill(directory: Path) -> None:
        pip = sys.executable, *downloads.PIP_INSTALL
        subprocess.run([*pip, "--no-deps", "--target", directory, pin], check=True)

    return downloads.cached(f"megatron{sysconfig.get_python_version()}", fill, pin)


def files_in(directory: Path) -> dict[str, Path]:
    paths = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path for path in paths}


def contents_of(directory: Path) -> dict[str, bytes]:
    return {name: path.read_bytes() for name, path in files_in(directory).items()}


def wait_stored(stored: Path, names: set[str], step: int) -> None:
    """Waits until the store has all *names*, and a pointer among them names *step*.

    It reads only the store, because a reader of the mount would be one more evaluator.
    """

    def is_stored() -> bool:
        if not all((stored / name).exists() for name in names):
            return False
        return POINTER not in names or (stored / POINTER).read_text() == str(step)

    wait_until(is_stored, f"the upload of step {step}")


@pytest.mark.long
@pytest.mark.parametrize("library", CHECKPOINTS)
@pytest.mark.usefixtures("has_torch")
def test_a_job_resumes_with_fewer_and_with_more_ranks(
    library: str, nodes: NodeMaker, store: Path, tmp_path: Path
) -> None:
    if library == "trainer":
        lib.need_installed("transformers")
    env = {"MEGATRON_DIR": str(install_megatron())} if library == "megatron" else {}

    def start(runs: Sequence[Path], saves: int) -> Job:
        return Job(library, runs, saves, tmp_path, env)

    def control_bytes(step: int) -> int:
        return sum(map(len, contents_of(control / CHECKPOINTS[library].format(step)).values()))

    control = tmp_path / "control"
    expected = [(outcome, set(files_in(control))) for outcome in run_stages(start, [control])]
    steps = [{load["step"] for load in outcome.loads} for outcome, _ in expected]
    assert steps == [{0}, {20}, {30}, {40}]
    assert control_bytes(30) < control_bytes(20) < control_bytes(40)

    mounts = list(Site(nodes, store).nodes.values())
    runs = [mount.path / "run" for mount in mounts]

    def says_safe() -> bool:
        headline = mounts[0].cli("status", str(runs[0]), check=False).stdout.partition("\n")[0]
        print(headline)
        return headline.endswith(": safe, the newest save is in the store")

    with contextlib.closing(run_stages(start, runs)) as outcomes:
        for stage, outcome, (wanted, names) in zip(STAGES, outcomes, expected, strict=True):
            assert outcome == wanted, f"the job with {stage.ranks} ranks differs from the control"
            if stage.awaits_upload:
                wait_stored(store / "run", names, outcome.saved_step)
                if library == "dcp":  # its .metadata names each file of the save
                    wait_until(says_safe, f'"safe" for step {outcome.saved_step}')

    assert files_in(runs[0]).keys() == files_in(control).keys()
    assert contents_of(store / "run") == contents_of(runs[0])
    for top in (store, *(mount.path for mount in mounts)):
        assert not list((top / ASIDE).rglob("*"))
