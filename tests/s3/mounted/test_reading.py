"""Reads of evicted files while the store fails: correct data, perhaps late, or EIO; never wrong data or ENOENT."""

import errno
import os
import threading
import time
from pathlib import Path

import pytest

from tests.s3.mounted.lib import LARGE_BYTES, SMALL_BYTES, S3Mount
from tests.support.services import s3_faults
from tests.support.services.exchange import Fault
from tests.support.tiers import mostly_long
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.timed
READ_TIMEOUT_S = 4.0


@pytest.fixture(scope="module")
def settings() -> dict[str, float]:
    return {"read_timeout_s": READ_TIMEOUT_S}


GET = "get_object"
TEMPORARY: dict[str, tuple[Fault, int]] = {
    "503": (s3_faults.slow_down(), 3),
    "500": (s3_faults.internal_error(), 2),
    "reset": (s3_faults.reset_before_body(), 2),
    "reset-in-answer": (s3_faults.reset_in_answer(200_000), 2),
    "truncated": (s3_faults.truncate_answer(200_000), 2),
    "shortened": (s3_faults.truncate_answer(200_000, consistent=True), 1),
    "wrong-byte": (s3_faults.flip_byte_of_answer(1000), 1),
    "stalled": (s3_faults.stall_in_answer(1000), 1),
    "black-hole": (s3_faults.black_hole(), 1),
    "expired-token": (s3_faults.expired_token(), 1),
}


def remote(node: S3Mount, path: Path, size: int = SMALL_BYTES) -> bytes:
    """Creates a file that only the object store has. Returns its contents."""
    data = os.urandom(size)
    path.write_bytes(data)
    node.wait_durable()
    node.evict(path)
    return data


@pytest.mark.parametrize("name", TEMPORARY)
def test_temporary_failures_are_retried(node: S3Mount, directory: Path, name: str) -> None:
    fault, times = TEMPORARY[name]
    data = remote(node, directory / "model", LARGE_BYTES)
    rule = node.proxy.inject(fault, operation=GET, times=times)
    assert (directory / "model").read_bytes() == data
    assert rule.hits == times
    assert os.getxattr(directory / "model", "user.ckptfs.state") == b"durable"


LASTING: dict[str, Fault] = {
    "503": s3_faults.slow_down(),
    "denied": s3_faults.access_denied(),
    "black-hole": s3_faults.black_hole(),
    "wrong-byte": s3_faults.flip_byte_of_answer(1000),
}


@pytest.mark.parametrize("name", mostly_long(LASTING, "black-hole"))
def test_read_gives_eio_if_the_store_keeps_failing(
    node: S3Mount, directory: Path, name: str
) -> None:
    path = directory / "model"
    data = remote(node, path)
    node.proxy.inject(LASTING[name], operation=GET, times=None)
    began_s = time.monotonic()
    with pytest.raises(OSError) as failed:
        path.read_bytes()
    assert failed.value.errno == errno.EIO
    assert time.monotonic() - began_s < DEADLINE_S
    assert any(node.key(path) in line and "EIO" in line for line in node.log().splitlines())
    assert os.listdir(directory) == ["model"] and path.stat().st_size == len(data)
    node.proxy.heal()
    assert path.read_bytes() == data


def test_one_blocked_read_does_not_block_others(node: S3Mount, directory: Path) -> None:
    """While a read waits for the store, other calls return at once, and the worker uses little CPU time."""
    path = directory / "model"
    remote(node, path)
    cached = os.urandom(SMALL_BYTES)
    (directory / "cached").write_bytes(cached)
    node.wait_durable()
    gets = node.proxy.count(GET)
    node.proxy.inject(s3_faults.black_hole(), times=None)
    seen: list[int | None] = []

    def read() -> None:
        try:
            path.read_bytes()
        except OSError as error:
            seen.append(error.errno)

    thread = threading.Thread(target=read)
    thread.start()
    try:
        wait_until(lambda: node.proxy.count(GET) > gets, "the download")
        assert (directory / "cached").read_bytes() == cached
        (directory / "new").write_bytes(cached)
        (directory / "new").unlink()
        assert path.stat().st_size == SMALL_BYTES
        assert sorted(os.listdir(directory)) == ["cached", "model"]
        assert not seen  # none of the calls waited for the read
        before, began_s = _cpu_s(node), time.monotonic()
    finally:
        thread.join(DEADLINE_S)
    assert seen == [errno.EIO]
    assert _cpu_s(node) - before < (time.monotonic() - began_s) / 2


def _cpu_s(node: S3Mount) -> float:
    fields = Path(f"/proc/{node.mount.worker_pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
