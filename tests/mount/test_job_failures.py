"""The start of new ranks shows that torchrun has gone on without a silent node. Other new processes do not."""

import math
import subprocess

import pytest

from mount.node.cluster.job_failures import youngest_rank_s


@pytest.mark.parametrize(
    ("of_parent", "of_child", "is_rank"),
    [
        ("CKPTFS_DIR", "TORCHELASTIC_RESTART_COUNT", True),
        ("CKPTFS_DIR", "RANK", False),
        ("OUTSIDE_THE_JOB", "TORCHELASTIC_RESTART_COUNT", False),
    ],
)
def test_only_the_start_of_a_rank_counts(of_parent, of_child, is_rank):
    rank = "sleep 0.3; sh -c 'echo $$; read _'; true"
    command = "/bin/sh", "-c", f'{of_child}=0 sh -c "$0"; true', rank
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env={of_parent: "/"}, **pipes) as launcher:
        age_s = youngest_rank_s([int(launcher.stdout.readline()), 0])
    assert age_s > 0.25, "the worker of a data loader has the age of its rank"
    assert math.isfinite(age_s) == is_rank
