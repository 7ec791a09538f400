"""Files that other programs put into the store, on real mounts."""

import contextlib
import os
import shutil
import subprocess

import pytest

from tests.fs.storage.conftest import credentials as credentials
from tests.fs.storage.lib import listed, s3_store
from tests.support.waiting import DEADLINE, wait_until
from tests.support.walking import paths_below


def start(nodes, make_mount, count, *options):
    return (
        [nodes.add(name, *options) for name in "ab"]
        if count > 1
        else [make_mount(extra_args=options)]
    )


def save(mount, step):
    (mount.path / f"run/step_{step}").mkdir(parents=True)
    (mount.path / f"run/step_{step}/model.data").write_bytes(bytes(2 << 20))
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)


def tree_of(top):
    return {
        path.relative_to(top): (
            path.lstat().st_mode,
            os.readlink(path) if path.is_symlink() else path.is_file() and path.stat().st_size,
        )
        for path in paths_below(top, without=".ckptfs-tier")
    }


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 2])
def test_mounts_follow_a_directory_store(nodes, make_mount, store, count):
    mounts = start(nodes, make_mount, count, "--durable", str(store))
    for step in (1, 2):
        save(mounts[-1], step)
    assert not any((mount.path / "run/STOP").exists() for mount in mounts)
    # a score at the time of the weights would count as a part of each save
    scripts = (
        """touch run/STOP; echo 1 > slurm-7.out; ln -s run/step_1 link; mkdir -m 700 -p a/b empty; echo 1 > a/b/c
        sleep 3; echo {} | tee run/step_1/score.json > run/step_2/score.json; cp -a run/step_1 copy""",
        "rm -r run/STOP empty; echo 2 >> slurm-7.out; ln -sfn run/step_2 link; chmod 600 a/b/c",
    )
    for step, script in enumerate(scripts, 3):
        subprocess.run(["sh", "-ec", script], cwd=store, check=True)
        expected = tree_of(store)

        def has_arrived(expected=expected):
            with contextlib.suppress(FileNotFoundError):
                return all(tree_of(mount.path) == expected for mount in mounts)

        wait_until(has_arrived, "the changes")
        assert tree_of(store) == expected
        save(mounts[-1], step)
        for mount in mounts:
            assert (mount.path / "slurm-7.out").read_bytes() == (store / "slurm-7.out").read_bytes()
            assert f"step_{step} (durable" in mount.cli("latest", str(mount.path / "run")).stdout
            assert "WARNING" not in mount.cli("status", str(mount.path / "run")).stdout
    for name in ("run", "run/step_4"):
        assert (store / name).stat().st_mtime_ns == (mounts[0].path / name).stat().st_mtime_ns
    shutil.rmtree(mounts[-1].path / "a")
    wait_until(lambda: not (store / "a").exists(), "the deletion")
    if count > 1:
        nodes.agree()


@pytest.mark.parametrize("count", [1, pytest.param(2, marks=pytest.mark.long)])
def test_mounts_follow_a_bucket(nodes, make_mount, rgw, credentials, count):
    bucket = s3_store(rgw, "run")
    for key in ("replaced.json", "old/deleted.json"):
        bucket.put(key, b"1", {})
    mount = start(
        nodes, make_mount, count, "--durable", bucket.describe(), "--s3-endpoint", rgw.endpoint_url
    )[-1]
    assert [path.read_bytes() for path in mount.path.rglob("*.json")] == [b"1", b"1"]
    assert not (mount.path / "base").exists()  # the kernel caches that
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    bucket.start("base/step 1+ü/step_1/b.data", {}, 5 << 20)
    expected = {"base/step 1+ü/step_1/a.data": bytes(2 << 20), "replaced.json": b"22"}
    for key, data in expected.items():
        bucket.put(key, data, {})
    for key in ("old/deleted.json", "old/"):
        bucket.delete(key)

    def has_followed():
        with contextlib.suppress(OSError):  # the old contents may have left the RAM
            is_same = all((mount.path / key).read_bytes() == data for key, data in expected.items())
            return is_same and not (mount.path / "old").exists()

    wait_until(has_followed, "the changes")
    latest = mount.cli("latest", str(mount.path / "base/step 1+ü"), check=False)
    assert latest.returncode and "has not finished uploading b.data" in latest.stderr
    assert [key for key in listed(bucket, deep=True)[0] if key[-1] != "/"] == sorted(expected)


@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.long), 2])
def test_restore_imports_objects_from_s3(nodes, make_mount, rgw, credentials, count):
    bucket = s3_store(rgw, "run")
    mount = start(
        nodes, make_mount, count, "--durable", bucket.describe(), "--s3-endpoint", rgw.endpoint_url
    )[-1]
    assert os.listdir(mount.path) == []
    keys = ["base/deep/b", "base/step_7.pt"]
    for key in keys:
        bucket.put(key, key.encode(), {})
    path = mount.path / "base"
    assert "without --to" in mount.cli("restore", str(path), "--to", f"{path}2", check=False).stderr
    for restored in (path / "step_7.pt", path):
        assert "restored 1 file" in mount.cli("restore", str(restored)).stdout
    assert [(mount.path / key).read_text() for key in keys] == keys
    assert "exists already" in mount.cli("restore", str(path), check=False).stderr
    assert "neither" in mount.cli("restore", f"{path}2", check=False).stderr
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    assert listed(bucket, deep=True)[0] == keys
