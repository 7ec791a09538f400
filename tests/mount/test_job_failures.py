"""The start of new ranks shows that torchrun has gone on without a silent node. Other new processes do not."""

import math
import subprocess
import time

from mount.node.cluster.job_failures import youngest_rank_s


def test_only_the_start_of_a_rank_counts():
    script = "read _; sh -c 'echo $$; read _'; true"
    for variables, is_rank in (({"TORCHELASTIC_RESTART_COUNT": "0"}, True), ({"RANK": "0"}, False)):
        with subprocess.Popen(
            ["/bin/sh", "-c", script], env=variables, stdin=-1, stdout=-1, bufsize=0
        ) as rank:
            time.sleep(0.3)
            rank.stdin.write(b"\n")
            age_s = youngest_rank_s([int(rank.stdout.readline()), 0])
        assert age_s > 0.25, "the worker of a data loader has the age of its rank"
        assert math.isfinite(age_s) == is_rank
