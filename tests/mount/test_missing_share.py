"""Real mounts and jobs wait for the share of their store, and never write to its empty mountpoint."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.errors import CkptfsError
from fs.storage.directory import share_check
from mount.cli import mount as mount_command
from tests.mount.forming.conftest import node  # noqa: F401
from tests.support import harness
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.mount


class Share:
    """The directory `export`, mounted on `point`. This machine has used it as a store."""

    def __init__(self, top) -> None:
        self.point, self.export = top / "share", top / "export"
        self.point.mkdir()
        self.export.mkdir()
        self.attach()
        share_check.accept_store(str(self.point))

    def attach(self) -> None:
        subprocess.run(["mount", "--bind", self.export, self.point], check=True)

    def detach(self) -> None:
        harness.detach(str(self.point))

    def arrives_during(self, call):
        """Returns the result of a call that must wait for the share."""
        self.detach()
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(call)
            try:
                with pytest.raises(TimeoutError):
                    result.result(2)
                assert os.listdir(self.point) == []
            finally:
                self.attach()
            return result.result()


@pytest.fixture
def mount():
    if (reason := harness.why_no_fuse()) or os.geteuid():
        pytest.skip(reason or "mounts need root")
    mount = Mount.prepare("plain", {"CKPTFS_METRICS": ""})
    yield mount
    mount.close()


@pytest.fixture
def share(mount):
    share = Share(mount.base)
    yield share
    share.detach()
    share_check._notes(str(share.point), None)[0].unlink()


@pytest.mark.parametrize("flags", [(), pytest.param(("--read-only",), marks=pytest.mark.long)])
def test_a_mount_waits_for_its_share(mount, share, flags):
    (share.export / "old").write_text("text")
    share.arrives_during(lambda: mount.mount("64MiB", ("--durable", str(share.point), *flags)))
    assert (mount.path / "old").read_text() == "text"


def test_the_wait_ends_with_the_cause_and_the_remedy(share, monkeypatch):
    monkeypatch.setattr(mount_command, "SHARE_WAIT_S", 0.3)
    share.detach()
    said = []
    with pytest.raises(CkptfsError, match=f"gave up .* not mounted on {share.point}; mount it"):
        mount_command.await_share(str(share.point), said.append)
    assert f"not mounted on {share.point}" in said[0]


@pytest.mark.long
def test_a_new_worker_does_not_take_the_empty_mountpoint(mount, share):
    mount.mount("64MiB", ("--durable", str(share.point)))
    share.detach()
    mount.wait_new_worker(mount.kill_worker())
    (mount.path / "new").write_text("text")
    assert mount.cli("wait", str(mount.path), "--timeout", "5s", check=False).returncode
    assert os.listdir(share.point) == []
    share.attach()
    wait_until((share.export / "new").exists, "the upload")


@pytest.mark.long
@pytest.mark.parametrize("flag", ["--durable", "--over"])
def test_a_job_waits_for_its_share(mount, share, flag):
    (share.export / "old").write_text("text")
    seen = share.point if flag == "--over" else mount.path
    words = ["run", "--size", "64MiB", flag, str(share.point)]
    words += [] if flag == "--over" else ["--mountpoint", str(seen)]
    done = share.arrives_during(lambda: mount.cli(*words, "--", "cp", seen / "old", seen / "new"))
    assert done.stderr.count("is not mounted on") == 1
    assert (share.export / "new").read_text() == "text"


@pytest.mark.long
@pytest.mark.services
def test_nodes_wait_for_the_share_of_their_cluster(share, node):  # noqa: F811
    a, b = node("a"), node("b")
    token = share.arrives_during(lambda: a.start("--new-cluster", "--durable", share.point))
    for _ in ("new", "enrolled"):  # only its cluster tells it of the store
        share.arrives_during(lambda: b.join(a, token["token_file"]))
        b.mount.cli("umount", str(b.path), "--timeout", DEADLINE)
