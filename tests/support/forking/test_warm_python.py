"""A forked script must not depend on the test that happened to start its server."""

import os
import resource

from tests.support.forking.warm_python import Script
from tests.support.waiting import PROGRAM_S

SHOW = "import os, resource; print(os.umask(0), resource.getrlimit(resource.RLIMIT_NOFILE)[0])"


def test_script_inherits_from_its_caller(tmp_path):
    script, output = tmp_path / "show.py", tmp_path / "output"
    script.write_text(SHOW)
    old_umask, old_limits = os.umask(0), resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        for umask, files in ((0, old_limits[0] - 1), (0o027, old_limits[0])):
            os.umask(umask)
            resource.setrlimit(resource.RLIMIT_NOFILE, (files, old_limits[1]))
            with open(output, "wb") as file:
                run = Script([str(script)], server="own", env={}, cwd="/", stdout=file, stderr=file)
            assert run.wait(PROGRAM_S) == 0
            assert output.read_text() == f"{umask} {files}\n"
    finally:
        os.umask(old_umask)
        resource.setrlimit(resource.RLIMIT_NOFILE, old_limits)
