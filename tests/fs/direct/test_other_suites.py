"""Runs tests of other folders in the direct lane, and those of this one with the address sanitizer."""

import os
import re
import subprocess
import sys

import pytest

from fs.fuse.library import STRICT, compile_library
from tests.fs.direct.lib import EAGER, FLAGS_VARIABLE
from tests.support.harness import REPO_ROOT, session_base
from tests.support.tiers import LONG_VARIABLE

pytestmark = [pytest.mark.mount, pytest.mark.long, pytest.mark.timeout(1200)]

SUITES = {
    "posix": ("tests/fs/posix", "-k", "plain and ram"),
    "kills": ("tests/mount/daemon/test_crash.py", "-k", "plain"),
    "full": ("tests/fs/cache/space/test_full_arena.py", "-k", "plain"),
}


def run_pytest(*arguments, **variables):
    env = os.environ | {LONG_VARIABLE: ""} | variables
    command = sys.executable, "-m", "pytest", "-q", "--tb=short", "--maxfail=5", *arguments
    with open(session_base() / "pytest.log", "w+") as log:
        done = subprocess.run(command, env=env, cwd=REPO_ROOT, stdout=log, stderr=log, check=False)
        log.seek(0)
        print(output := log.read())
    assert done.returncode == 0
    return output


def run_in_direct_lane(*arguments):
    compile_library(library := session_base() / "eager.so", *STRICT, *EAGER)
    output = run_pytest("-p", "tests.fs.direct.in_lane", *arguments, LD_PRELOAD=str(library))
    assert re.search(r"[1-9]\d* mounts have permitted direct writes", output)


@pytest.mark.parametrize("suite", SUITES)
def test_suite_passes_in_the_direct_lane(suite):
    run_in_direct_lane(*SUITES[suite])


def test_library_passes_the_address_sanitizer():
    runtime = subprocess.check_output(["cc", "-print-file-name=libasan.so"], text=True).strip()
    flags = {FLAGS_VARIABLE: "-fsanitize=address"}
    # ASan's own wrappers refuse the bad pointers of that test
    arguments = "tests/fs/direct", "-k", "not errors_of_direct_calls"
    run_pytest(*arguments, LD_PRELOAD=runtime, ASAN_OPTIONS="detect_leaks=0", **flags)
