"""A deletion on a real mount with Ceph, and its undo."""

import json
import os
import shutil

from fs.storage.trash import TRASH
from tests.s3.bucket import PREFIX
from tests.s3.mounted.lib import LARGE_BYTES


def describe(top):
    """Returns the contents, mode and time of each file, the target of each symlink, and the mode of each directory."""
    found = {}
    for path in top.rglob("*"):
        status = path.lstat()
        if path.is_symlink():
            found[path.relative_to(top)] = os.readlink(path)
        elif path.is_dir():
            found[path.relative_to(top)] = status.st_mode
        else:
            found[path.relative_to(top)] = path.read_bytes(), status.st_mode, status.st_mtime_ns
    return found


def test_a_deleted_run_is_restored_from_ceph(node, directory):
    run, cli = directory / "run", node.mount.cli
    for step, size in (1, 100_000), (2, LARGE_BYTES):
        (run / f"step_{step}").mkdir(0o750, parents=True)
        (run / f"step_{step}/model.pt").write_bytes(bytes([step]) * size)
    (run / "notes ü.txt").write_text("lr 3e-4")
    (run / "notes ü.txt").chmod(0o600)
    (run / "latest").symlink_to("step_2")
    node.wait_durable()
    before = describe(run)

    shutil.rmtree(run)
    node.wait_durable()
    assert not run.exists()
    assert node.stored(run / "step_1/model.pt") is None
    listed = json.loads(cli("ls", "--store", str(directory), "--json").stdout)
    assert [(one["keys"], one["files"]) for one in listed["deleted"]] == [([node.key(run)], 4)]
    assert "restored 4 files" in cli("restore", str(run)).stdout
    assert describe(run) == before

    shutil.rmtree(run)
    cli("restore", str(run), "--to", str(directory / "new/copy"))
    assert describe(directory / "new/copy") == before
    assert "erased 4 files" in cli("restore", "--erase", str(run)).stdout
    left = node.bucket.client.list_objects_v2(Bucket=node.bucket.name, Prefix=f"{PREFIX}/{TRASH}")
    assert "Contents" not in left
