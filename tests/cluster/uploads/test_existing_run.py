"""Users continue a run that another program has put into a bucket of Ceph, and cannot harm that of root."""

import os
import subprocess

import pytest

from tests.s3.bucket import PREFIX, Bucket
from tests.support.waiting import DEADLINE, DEADLINE_S

pytestmark = [pytest.mark.mount, pytest.mark.services]

ALICE, BOB, TEAM = 1001, 1002, 2000
FILES = ("run/checkpoint-1/model.safetensors", "run/checkpoint-1/rng/0.pth", "run/latest", "top.pt")
ADD = "cat run/checkpoint-1/model.safetensors >/dev/null; mkdir run/{0}; echo 1 >run/{0}/state"
GO_ON = ADD.format("checkpoint-2") + "; echo checkpoint-2 >run/latest; rm -r run/checkpoint-1"
HARM = (
    "echo 1 >>run/latest",
    "echo 1 >own; mv own run/latest",
    "rm -f run/checkpoint-1/rng/0.pth",
    "mv run/checkpoint-1 run/old",
    "chmod 777 run",
    "test -x run/latest",
    "test -u run -o -u run/latest -o -g run/latest",
    "cat private/deep/secret",
)
KINDS = pytest.mark.parametrize("kind", ["single", pytest.param("cluster", marks=pytest.mark.long)])


class Site:
    """A bucket with FILES and a private directory."""

    def __init__(self, request, kind):
        rgw = request.getfixturevalue("rgw")
        self.bucket, self._mounts = Bucket(rgw), []
        self._make_mount = request.getfixturevalue("make_mount")
        self._nodes = request.getfixturevalue("nodes") if kind == "cluster" else None
        self._store = "--durable", f"s3://{self.bucket.name}/{PREFIX}"
        self._store += "--s3-endpoint", rgw.endpoint_url
        for name, value in rgw.credentials_env().items():
            request.getfixturevalue("monkeypatch").setenv(name, value)
        for key in (*FILES, "private/deep/secret"):
            self._call("put_object", key, Body=b"checkpoint-1")
        self._call("put_object", "private/", Metadata={"ckptfs-uid": "0", "ckptfs-mode": "0700"})

    def _call(self, name, key, **fields):
        method = getattr(self.bucket.client, name)
        return method(Bucket=self.bucket.name, Key=f"{PREFIX}/{key}", **fields)

    def copied(self):
        """Returns the files whose objects ckptfs has written: it gives each its metadata."""
        return [key for key in FILES if self._call("head_object", key)["Metadata"]]

    def cold_start(self, *options):
        """Returns a new mount, or a node that has joined it without *options*."""
        while self._mounts:
            self._mounts.pop().umount()
        if self._nodes is None:
            self._mounts = [self._make_mount(extra_args=(*self._store, *options))]
        else:
            self._nodes.url += "-new"
            self._mounts = [self._nodes.add("a", *self._store, *options)]
            self._mounts.append(self._nodes.add("b", *self._store))
        return self._mounts[-1]

    def reader(self, *options):
        return self._make_mount(extra_args=(*self._store, "--read-only", *options))


def succeeds(mount, uid, script):
    done = subprocess.run(
        ["sh", "-ec", script], cwd=mount.path, user=uid, group=uid, extra_groups=[TEAM],
        timeout=DEADLINE_S, check=False,
    )  # fmt: skip
    return done.returncode == 0


def harm_done(mount, uid):
    return [script for script in HARM if succeeds(mount, uid, script)]


def wait(mount):
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)


@KINDS
def test_run_goes_on_after_chown_and_a_cold_start(request, kind):
    site = Site(request, kind)
    mount = site.cold_start("--mode", "1777")
    assert not harm_done(mount, BOB)
    assert succeeds(mount, ALICE, ADD.format("checkpoint-0"))
    assert succeeds(mount, 0, f"rm own; chown -R {ALICE}:{ALICE} run")
    wait(mount)
    assert not site.copied()

    mount = site.cold_start("--mode", "1777")
    assert not harm_done(mount, BOB)
    assert (site.reader().path / "run/checkpoint-1/rng/0.pth").stat().st_uid == ALICE
    assert succeeds(mount, ALICE, GO_ON)
    wait(mount)
    objects = site.bucket.objects()
    assert objects["run/latest"] == b"checkpoint-2\n"
    assert not [key for key in objects if key.startswith("run/checkpoint-1")]


@pytest.mark.long
@KINDS
def test_run_goes_on_with_owner_after_a_mount_for_a_group(request, kind):
    site = Site(request, kind)
    mount = site.cold_start("--mode", "2775", "--owner", f":{TEAM}")
    assert not harm_done(mount, BOB)
    assert succeeds(mount, ALICE, ADD.format("checkpoint-0"))
    assert os.stat(mount.path / "run/checkpoint-0").st_gid == TEAM

    mount = site.cold_start("--owner", str(ALICE))
    assert not harm_done(mount, BOB)
    assert not succeeds(mount, ALICE, "cat private/deep/secret")
    assert (site.reader("--owner", str(ALICE)).path / "run/latest").stat().st_uid == ALICE
    assert not site.copied()
    assert succeeds(mount, ALICE, GO_ON)
    wait(mount)
    assert site.bucket.get("run/latest") == b"checkpoint-2\n"
