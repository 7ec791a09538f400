"""The ledger of tests.cluster.simulation.ledger, on real mounts and with real processes."""

import os
import random
import re
import shutil
import signal
import subprocess

import pytest
import trio

from fs.checkpoints.aside import is_aside
from tests.cluster.resume.site import Site
from tests.support.tiers import only_long
from tests.support.waiting import wait_until
from tests.support.workloads.users import LARGE, WORKS, User

pytestmark = pytest.mark.mount

SHORTER = 10  # pauses


class Shell:
    """Writes with a real shell, so that one process opens all files."""

    def __init__(self, top):
        self._top, self.process = top, None

    def _run(self, line):
        if self.process is None:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            self.process = subprocess.Popen(["sh", "-e"], cwd="/", start_new_session=True, **pipes)
        self.process.stdin.write(line + b"\necho done\n")
        self.process.stdin.flush()
        assert self.process.stdout.readline() == b"done\n"

    async def write(self, key, data):
        (self._top / key).parent.mkdir(parents=True, exist_ok=True)
        self._run(b"printf %%s '%s' >%s" % (data, bytes(self._top / key)))

    def begin(self, key):
        self._run(b"exec 3>%s" % bytes(self._top / key))

    async def remove(self, key):
        self._run(b"rm -r %s" % bytes(self._top / key))

    async def rename(self, old, new):
        (self._top / old).rename(self._top / new)

    async def sleep(self, length_s):
        await trio.sleep(min(length_s, 5) / SHORTER)

    async def restart(self):
        self.end()

    def end(self, number=0):
        if self.process is not None:
            os.kill(self.process.pid, number)
            self.process.communicate()
            self.process = None


def tree_of(top):
    paths = (path for path in top.rglob("*") if not is_aside(str(path.relative_to(top))))
    return {str(path.relative_to(top)): path.read_bytes() for path in paths if path.is_file()}


@pytest.mark.parametrize(
    ("fault", "has_store"),
    [("death", True), ("crash", False), only_long("death", False), only_long("crash", True)],
)
def test_no_real_failure_undoes_the_work_of_users(nodes, tmp_path, request, fault, has_store):
    site, files = Site(nodes, tmp_path if has_store else None), {}
    top, other = site.nodes["n2"].path, site.nodes["n3"]
    job, *users = (
        User(Shell(top), f"{name}/", files, random.Random(name))
        for name in ("job", *(work.__name__ for work in WORKS))
    )
    request.addfinalizer(lambda: [user.shell.end(signal.SIGKILL) for user in (job, *users)])

    async def perform():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(job.train, [1, 2])
            for work, user in zip(WORKS, users, strict=True):
                nursery.start_soon(work, user)

    trio.run(perform)
    for user in users:
        if user.has_saved_a_part:  # its death now would be proof against that part
            user.shell.end()
    site.wait_safe("n2", "")
    trio.run(job.shell.write, "job/run/step_3/model.pt", b"\1" * LARGE)
    job.shell.begin("job/run/step_3/optimizer.pt")
    wait_until(lambda: other.ask("checkpoints")["writing"], "the mark of the open file")
    if fault == "death":
        site.destroy("n2", job.shell.process)
        job.shell.process = None
    for user in (*users, job):
        user.shell.end(signal.SIGKILL)
    other.cli("latest", str(other.path), check=False)  # waits for the recoveries of all series
    broken = other.path / "job/run/step_3"

    def is_refused():
        """A process of the same user may happen to save in step with the job, and dies with it."""
        logs = "".join(node.log(1 << 20) for node in site.nodes.values())
        return re.search("the last save in job/run/step_3/ stays: .* in step with it", logs)

    wait_until(lambda: not broken.exists() or is_refused(), "the recovery of the job")
    if stays := broken.exists():
        shutil.rmtree(broken)
    assert tree_of(other.path) == files
    assert other.status()["checkpoints"]["recoveries"] == (not stays)
