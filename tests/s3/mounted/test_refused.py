"""Errors that need a person, and a store that never answers: files are kept, and commands report the cause."""

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.s3.mounted.lib import LARGE_BYTES, SMALL_BYTES, S3Mount, files, use
from tests.support.services import s3_faults
from tests.support.services.exchange import Fault
from tests.support.waiting import DEADLINE_S

REFUSALS: dict[str, Fault] = {
    "AccessDenied": s3_faults.access_denied(),
    "NoSuchBucket": s3_faults.no_such_bucket(),
}


@pytest.mark.parametrize("code", REFUSALS)
def test_refused_upload_raises_an_alarm_and_keeps_the_data(
    node: S3Mount, directory: Path, code: str
) -> None:
    small, large = os.urandom(SMALL_BYTES), os.urandom(LARGE_BYTES)
    node.proxy.inject(REFUSALS[code], times=None)
    (directory / "model").write_bytes(small)
    (directory / "large").write_bytes(large)
    kept = use(directory)
    trouble = node.trouble(code)
    assert trouble["permanent"]
    status = node.cli_status()
    assert "ALARM" in status and code in status, status
    exit_status, output = node.cli_wait(directory / "model")
    assert exit_status == 5 and code in output
    # a file without an object is not evicted
    answer = node.ask("evict", directory / "model")
    assert answer.evicted == 0
    node.mount.wait_new_worker(node.mount.kill_worker())
    assert files(directory) == {"model": small, "large": large} | kept
    node.proxy.heal()
    node.wait_durable()  # retries at once
    assert node.stored(directory / "model") == small
    assert node.stored(directory / "large") == large
    assert "ALARM" not in node.cli_status()


def test_umount_keeps_its_deadline_if_the_store_hangs(own: Callable[..., S3Mount]) -> None:
    """It names the pending files, and the next mount uploads them."""
    node = own()
    node.proxy.inject(s3_faults.black_hole(), times=None)
    data = os.urandom(LARGE_BYTES)
    (node.path / "run").mkdir()
    (node.path / "run" / "model").write_bytes(data)
    began_s = time.monotonic()
    done = node.mount.cli("umount", str(node.path), "--drain-timeout", "2s", check=False)
    assert done.returncode == 6
    assert time.monotonic() - began_s < DEADLINE_S  # umount_drain_s is longer
    assert "run/model" in done.stdout + done.stderr
    assert not os.path.ismount(node.path)
    assert node.bucket.keys() == []
    node.proxy.heal()
    node.mount.mount(size="256MiB", extra_args=node.mount_args)
    assert (node.path / "run" / "model").read_bytes() == data
    node.wait_durable()
    assert node.bucket.objects()["run/model"] == data
    assert node.bucket.uploads() == []
