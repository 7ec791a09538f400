"""Real Lightning resumes through its symlink last.ckpt, from a bucket in Ceph that real s3fs or rclone has written."""

import contextlib
import json
import os
import subprocess
import sys

import pytest

from tests.frameworks import lib
from tests.s3.bucket import PREFIX, Bucket
from tests.s3.mounted.lib import mounted
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until

pytestmark = pytest.mark.long

SMALL_FILES = 2000


def fit(*commands):
    """Runs Lightning with each list of arguments. Returns the reports."""
    jobs = [(sys.executable, lib.JOBS / "lightning_fit.py", *arguments) for arguments in commands]
    outputs = lib.run_all(jobs, envs=[{"LINK_LAST": "1"}] * len(jobs))
    return [json.loads(output.splitlines()[-1]) for output in outputs]


@contextlib.contextmanager
def s3fs(rgw, bucket, path):
    """Yields a directory whose files are in the bucket afterwards."""
    keys = path.with_name("keys")
    keys.touch(0o600)
    keys.write_text(f"{rgw.access_key}:{rgw.secret_key}\n")
    options = f"url={rgw.endpoint_url},use_path_request_style,passwd_file={keys}"
    command = [lib.need_command("s3fs"), bucket.name, path, "-f", "-o", options]
    with subprocess.Popen(command, env={"PATH": os.environ["PATH"]}) as daemon:
        try:
            wait_until(lambda: os.path.ismount(path) or daemon.poll() is not None, "s3fs mounts")
            assert daemon.poll() is None
            yield path / PREFIX
        finally:
            subprocess.run(["fusermount3", "-uz", path], check=False, timeout=DEADLINE_S)
            daemon.terminate()


@contextlib.contextmanager
def rclone(rgw, bucket, path):
    """Like `s3fs`. rclone copies the directory, because its mount has symlinks only since version 1.69."""
    remote = {
        "TYPE": "s3",
        "PROVIDER": "Ceph",
        "ENV_AUTH": "false",
        "ENDPOINT": rgw.endpoint_url,
        "ACCESS_KEY_ID": rgw.access_key,
        "SECRET_ACCESS_KEY": rgw.secret_key,
    }
    environment = {f"RCLONE_CONFIG_CEPH_{name}": value for name, value in remote.items()}
    command = [lib.need_command("rclone"), "--config=", "copy", "--links", "--metadata"]
    yield path / PREFIX
    subprocess.run(
        [*command, path, f"ceph:{bucket.name}"], env=environment, check=True, timeout=DEADLINE_S
    )


@pytest.mark.parametrize("tool", [s3fs, rclone])
def test_lightning_resumes_through_its_link(tool, has_torch, rgw, proxy, make_mount, tmp_path):
    lib.need_installed("lightning")
    bucket = Bucket(rgw)
    (tmp_path / "theirs").mkdir()
    with tool(rgw, bucket, tmp_path / "theirs") as top:
        (top / "run").mkdir(parents=True)
        uninterrupted, _ = fit([tmp_path / "control", "30"], [top / "run", "15"])
        assert os.readlink(top / "run/checkpoints/last.ckpt") == "step=15.ckpt"
        (top / "latest").symlink_to("run")

    def mount():
        return mounted(make_mount, rgw, proxy, tmp_path, bucket=bucket).mount

    first = mount()
    assert [entry.name for entry in os.scandir(first.path) if entry.is_symlink()] == ["latest"]
    saves = first.path / "latest/checkpoints"
    assert os.readlink(saves / "last.ckpt") == "step=15.ckpt"
    assert "step=15.ckpt (durable" in first.cli("latest", str(saves)).stdout
    assert "last.ckpt -> step=15.ckpt" in first.cli("ls", str(saves)).stdout
    (resumed,) = fit([first.path / "run", "30", "resume"])
    assert (resumed["started_at"], resumed["weights"]) == (15, uninterrupted["weights"])
    (first.path / "latest").unlink()
    first.cli("wait", str(first.path), "--timeout", DEADLINE)
    assert not [text for text in first.status()["warnings"] if "cannot show" in text]
    names = sorted(os.listdir(first.path / "run/checkpoints"))
    links = {
        name: os.readlink(first.path / "run/checkpoints" / name) for name in names if "last" in name
    }
    assert "step=30.ckpt" in links.values()
    first.umount()

    assert {"latest", "latest.rclonelink"}.isdisjoint(bucket.keys())
    second = mount()
    assert os.listdir(second.path) == ["run"]
    saves = second.path / "run/checkpoints"
    assert sorted(os.listdir(saves)) == names
    assert {name: os.readlink(saves / name) for name in links} == links


@pytest.mark.parametrize("tool", [s3fs, rclone])
def test_listing_many_small_files_costs_few_requests(tool, rgw, proxy, make_mount, tmp_path):
    bucket = Bucket(rgw)
    (tmp_path / "theirs").mkdir()
    with tool(rgw, bucket, tmp_path / "theirs") as top:
        top.mkdir()
        (top / "last.ckpt").symlink_to("5.txt")
    for number in range(SMALL_FILES):  # s3fs itself would need minutes
        key, meta = f"{PREFIX}/{number}.txt", {"mode": str(0o100644)}
        bucket.client.put_object(Bucket=bucket.name, Key=key, Body=b"1", Metadata=meta)
    path = mounted(make_mount, rgw, proxy, tmp_path, bucket=bucket).path
    entries = list(os.scandir(path))
    assert len(entries) == SMALL_FILES + 1
    assert [entry.name for entry in entries if entry.is_symlink()] == ["last.ckpt"]
    assert proxy.count("head_object") < 100
