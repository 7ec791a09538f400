"""Nodes of release 0.5.0 and of this one write slices of one file."""

import contextlib
import os
import sys
from subprocess import PIPE, Popen

import pytest

from tests.cluster.namespace.test_shared_files import aside
from tests.upgrade.installing import RELEASE_0_5, has_history
from tests.upgrade.test_mixed_cluster import Cluster

pytestmark = [
    pytest.mark.skipif(not has_history(), reason="needs the git history"),
    pytest.mark.long,
]


def test_slices_are_merged_across_releases(site):
    cluster = Cluster(site)
    cluster.start("a", RELEASE_0_5)
    cluster.start("b")
    for order in ("ab", "ba"):
        paths = [cluster[name].path / order for name in order]
        paths[0].write_bytes(bytes(2))
        with contextlib.ExitStack() as stack:
            for rank, path in enumerate(paths):
                os.pwrite(stack.enter_context(open(path, "r+b")).fileno(), b"%d" % rank, rank)
        assert [path.read_bytes() for path in paths] == [b"01"] * 2

    # That release records no ranges. A child has the descriptor: each exec here would flush it.
    new, old = paths
    job = "import sys; f = open(sys.argv[1], 'r+b', 0); f.write(b'a'); print(flush=True); input(); f.close()"
    with Popen([sys.executable, "-c", job, old], stdin=PIPE, stdout=PIPE, stderr=PIPE) as early:
        assert early.stdout.readline()
        with open(new, "r+b") as other:
            os.pwrite(other.fileno(), b"b", 1)
        cluster.restart("a")
        assert b"Stale file handle" in early.communicate(b"\n")[1]
    assert (new.read_bytes(), aside(old)) == (b"0b", [b"a1"])
    cluster.check_logs()
