"""Real DeepSpeed and megatron-core lose a node inside a save, and then all nodes inside another.

One rank stops in the middle of a shard, so the moment of each loss is always the same. The control is the same job
on a plain directory, without losses.
"""

import os
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.deploy.platforms.training.team import Team, files_in

HALT_BYTES = 32 << 10  # as in jobs/ranks.py
LAST_STEP = 12
ZERO = "global_step{}", "latest", "zero_pp_rank_{}_*_optim_states.pt"
MEGATRON = "iter_{:07d}", "latest_checkpointed_iteration.txt", "__{}_*.distcp"

pytestmark = [pytest.mark.mount, pytest.mark.timeout(1200)]


class Job(NamedTuple):
    """*checkpoint* takes a step, and *shards* a rank. *victim*: the rank that stops."""

    command: str
    checkpoint: str
    pointer: str
    shards: str
    victim: int


JOBS = {
    "zero2": Job("with_deepspeed.py --stage 2", *ZERO, victim=2),
    "zero3": Job("with_deepspeed.py --stage 3", *ZERO, victim=0),
    "megatron": Job("with_megatron.py", *MEGATRON, victim=1),
}


def start(team: Team, job: Job, directories: list[Path], *options: str | int):
    return team.start(*job.command.split(), *directories, "--steps", LAST_STEP, *options)


def stop_inside_save(team: Team, job: Job, control: Path, step: int):
    """Runs the job until only its victim's shards lack bytes, and the bucket has the save before."""
    runs, name = team.paths("run"), job.checkpoint.format(step)
    program = start(team, job, runs, "--halt", step, job.victim)

    def has_stopped(rank: int) -> bool:
        shards = list((control / name).glob(job.shards.format(rank)))
        assert shards
        for shard in shards:
            path = runs[rank] / name / shard.name
            size = HALT_BYTES if rank == job.victim else shard.stat().st_size
            if not path.exists() or path.stat().st_size != size:
                return False
            if rank != job.victim and os.getxattr(path, "user.ckptfs.state") == b"writing":
                return False
        return True

    def is_previous_stored() -> bool:
        pointer = team.stored("run").get(job.pointer, b"")
        return pointer.decode() in (str(step - 2), job.checkpoint.format(step - 2))

    program.wait_until(lambda: all(map(has_stopped, range(len(runs)))), f"half of {name}")
    program.wait_until(is_previous_stored, f"the save before {name} in the bucket")
    return program


def check_recovered(team: Team, job: Job, control: Path, step: int) -> None:
    """Checks that each node has the files that the control had after *step*."""
    later = tuple(job.checkpoint.format(each) + "/" for each in range(step + 1, LAST_STEP + 1))
    expected = {name for name in files_in(control) if not name.startswith(later)}
    for node in team.nodes:  # only a new process waits for a recovery
        assert set(team.type(node, "find /ckpt/run -type f -printf '%P '").split()) == expected
    latest = team.type(team.nodes[-1], "ckptfs latest /ckpt/run")
    assert latest.startswith(f"/ckpt/run/{job.checkpoint.format(step)} (durable, ")


@pytest.mark.parametrize("job", JOBS.values(), ids=JOBS)
def test_job_ends_with_the_weights_of_its_control(team: Team, job: Job) -> None:
    control = team.home / "run"
    expected = start(team, job, [control] * 3).finish()

    team.create_cluster([1, 2, 3])
    program = stop_inside_save(team, job, control, 6)
    team.power_off([team.nodes[job.victim]])
    program.kill()
    check_recovered(team, job, control, 4)
    team.join([4])

    program = stop_inside_save(team, job, control, 10)
    assert program.resumed_steps() == [4] * 3
    team.power_off(team.nodes)
    program.kill()
    team.create_cluster([5, 6, 7], "--take-over")
    check_recovered(team, job, control, 8)

    program = start(team, job, team.paths("run"))
    assert program.finish() == expected and len(expected) == 3
    assert program.resumed_steps() == [8] * 3
    assert team.check_same_everywhere("run").keys() == files_in(control).keys()
