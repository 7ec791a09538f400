"""What the tests share. Each of their files is a part of the long tier."""

import os
import subprocess
import sys

import pytest

from tests.cluster.healing.launching import LOGS
from tests.cluster.network import net
from tests.support import harness
from tests.support.services import etcd, rgw

MARKS = [
    *(pytest.mark.long, pytest.mark.timed, pytest.mark.services, pytest.mark.frameworks),
    pytest.mark.timeout(3600),
]


def check_series(
    number: int, rounds: int, *, defaults: bool = False, package: str = __package__
) -> None:
    if reason := harness.why_no_fuse() or net.why_not() or rgw.why_not() or etcd.why_not():
        pytest.skip(reason)
    seed = 100 * int(os.environ.get("CKPTFS_SEED", "0")) + number
    command = sys.executable, "-m", package, str(seed), str(rounds), *["--defaults"] * defaults
    status = subprocess.call(["setpriv", "--pdeathsig", "KILL", *command], cwd=harness.REPO_ROOT)
    assert status == 0, f"seed {seed} has failed: see its output, and {LOGS}/seed-{seed}-*"
