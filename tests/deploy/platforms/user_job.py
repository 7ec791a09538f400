"""In a virtual machine, a user's job under --over crashes inside a save. It resumes in that job, and in the next."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support import seccomp
from tests.support.harness import REPO_ROOT
from tests.support.waiting import PROGRAM_S
from tests.support.workloads import crashing_save

UID = 4001
PROGRAM = f"{sys.executable} -I {crashing_save.__file__}"


@pytest.fixture
def home():
    with tempfile.TemporaryDirectory() as directory:
        launcher, store = Path(directory, "ckptfs"), Path(directory, "run")
        launcher.write_text(
            f'#!/bin/sh\nPYTHONPATH={REPO_ROOT} exec {sys.executable} -m mount.cli.main "$@"'
        )
        launcher.chmod(0o755)
        store.mkdir()
        for path in directory, store:
            os.chown(path, UID, UID)
        yield Path(directory)


@pytest.mark.parametrize("prefix", [[], seccomp.without(*seccomp.RHEL_8)], ids=["whole", "rhel8"])
def test_user_resumes_after_a_crash(home, prefix):
    def ckptfs(*arguments):
        done = subprocess.run(
            [*prefix, "ckptfs", *arguments],
            user=UID,
            group=UID,
            cwd=home / "run",
            env={"PATH": f"{home}:{os.environ['PATH']}", "HOME": str(home)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PROGRAM_S,
            check=False,
        )
        print(done.stdout)
        assert done.returncode == 0
        return done.stdout

    assert "ckptfs works here" in ckptfs("doctor")
    run = "run", "--over", ".", "--", "sh", "-c"
    output = ckptfs(*run, f"{PROGRAM} save || {PROGRAM} load")
    assert crashing_save.RESUMED in output
    assert int(re.search(r"direct bytes: (\d+)", output)[1]) >= len(crashing_save.contents(1))
    assert crashing_save.RESUMED in ckptfs(*run, f"{PROGRAM} load")
