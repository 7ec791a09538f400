"""A mount with --read-only, and a writer on the same prefix."""

import os
import shutil

import pytest

from tests.s3.bucket import PREFIX
from tests.support.waiting import wait_until


def test_read_only_mount_sees_new_checkpoints(node, directory, make_mount, proxy, monkeypatch):
    def save(step):
        (directory / f"step_{step}").mkdir()
        (directory / f"step_{step}/model.data").write_bytes(b"%d" % step * 100_000)
        (directory / "new").symlink_to(f"step_{step}")
        (directory / "new").rename(directory / "latest")
        shutil.rmtree(directory / f"step_{step - 1}", ignore_errors=True)
        node.wait_durable()

    for name, value in node.credentials.environment().items():
        monkeypatch.setenv(name, value)
    store = "--durable", f"s3://{node.bucket.name}/{PREFIX}", "--s3-endpoint", proxy.url
    reader = make_mount(extra_args=(*store, "--read-only"))
    seen = reader.path / directory.name
    assert os.listdir(seen) == []
    for step in (1, 2):
        save(step)
        wait_until(lambda step=step: os.readlink(seen / "latest") == f"step_{step}", "the pointer")
        assert (seen / "latest/model.data").read_bytes() == b"%d" % step * 100_000
        reader.wait_new_worker(reader.kill_worker())
    wait_until(lambda: sorted(os.listdir(seen)) == ["latest", "step_2"], "the deletion")
    with pytest.raises(OSError, match="Read-only"):
        (seen / "file").touch()
    assert "step_2" in reader.cli("latest", str(seen)).stdout
    for command in ("ls", "wait", "unsaved", "verify", "verify --from durable", "evict -r"):
        reader.cli(*command.split(), str(seen))
    assert "read-only" in reader.cli("persist", str(seen), check=False).stderr
    assert reader.status()["durable"].keys() >= node.durable_status().keys()
    assert (seen / "latest/model.data").read_bytes() == b"2" * 100_000
    save(3)
    reader.umount()
    assert {request.method for request in proxy.requests} == {"GET", "HEAD"}
