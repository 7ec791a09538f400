"""Objects that another program has deleted: the last copy stays in memory until the mount follows the deletion."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.s3.bucket import PREFIX
from tests.s3.mounted.lib import S3Mount
from tests.support.faults import STOPPED_TIMERS
from tests.support.waiting import wait_until


def test_files_are_not_evicted_if_their_objects_are_missing(
    own: Callable[..., S3Mount], monkeypatch: pytest.MonkeyPatch
) -> None:
    # the watch would follow the deletions
    monkeypatch.setenv(STOPPED_TIMERS, "replicator.writeback.others.bucket_watch.INTERVAL_S")
    node = own()
    (directory := node.path / "files").mkdir()
    files = {f"f{number:02}": os.urandom(5000) for number in range(40)}
    files["f08.pt"] = files.pop("f08")  # a replaced file of another kind follows its object
    for name, data in files.items():
        (directory / name).write_bytes(data)
    node.wait_durable()
    gone = [name for name in files if name.endswith("7")]
    for name in gone:
        node.bucket.client.delete_object(
            Bucket=node.bucket.name, Key=f"{PREFIX}/{node.key(directory / name)}"
        )
    node.bucket.put(node.key(directory / "f08.pt"), b"somebody else's")
    node.proxy.requests.clear()
    answer = node.ask("evict", directory, recursive=True)
    assert answer.kept == len(gone) + 1 and answer.evicted == len(files) - len(gone) - 1
    assert node.proxy.count("head_object") < 15  # a listing confirms the others
    node.trouble("written by another program")
    assert node.stored(directory / "f08.pt") == b"somebody else's"
    node.bucket.client.delete_object(
        Bucket=node.bucket.name, Key=f"{PREFIX}/{node.key(directory / 'f08.pt')}"
    )
    node.wait_durable(directory)
    # `ckptfs wait` follows the deletions, as the watch would
    left = {name: data for name, data in files.items() if name not in gone}
    assert sorted(os.listdir(directory)) == sorted(left)
    assert all(node.stored(directory / name) == data for name, data in left.items())
    assert all((directory / name).read_bytes() == data for name, data in left.items())


def test_cached_files_are_uploaded_to_a_recreated_bucket(node: S3Mount, directory: Path) -> None:
    (directory / "kept").write_bytes(b"kept")
    (directory / "lost").write_bytes(b"lost")
    node.wait_durable()
    node.evict(directory / "lost")
    node.bucket.clear()
    node.bucket.client.delete_bucket(Bucket=node.bucket.name)
    (directory / "new").write_bytes(b"new")
    node.trouble("NoSuchBucket")
    node.bucket.client.create_bucket(Bucket=node.bucket.name)
    wait_until(lambda: node.stored(directory / "kept") == b"kept", "uploaded again")
    node.wait_durable(directory / "new")
    wait_until(lambda: "deleted files: 1," in node.cli_status(), "the warning")
    assert node.key(directory / "lost") in node.cli_status()
    assert not (directory / "lost").exists()
    node.wait_durable()
