"""The command `ckptfs` in the network namespace of a node, for tests.support.forking.warm_python.

Usage: run_in_network.py NAMESPACE ARGUMENTS
"""

import os
import runpy
import sys

from mount.cli import mount, status
from mount.daemon import supervisor, worker
from mount.node.cluster import member
from tests.support.forking import forked_daemons, s3_models
from tests.support.harness import RUN_CKPTFS

# imported before the fork
_ = mount, status, member, supervisor, worker, forked_daemons, s3_models

fd = os.open(sys.argv.pop(1), os.O_RDONLY)
os.setns(fd, os.CLONE_NEWNET)
os.close(fd)
runpy.run_path(RUN_CKPTFS, run_name="__main__")
