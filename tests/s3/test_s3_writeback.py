"""Uploads of a node while S3 fails: no file is lost, the bucket is always consistent, and local work does not wait.

The node runs without a mount (tests.support.nodes.durable_node). Its requests go through the fault proxy to Ceph. The
tests read the bucket directly.
"""

import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from fs.storage.s3.store import S3Store
from tests.replicator.writeback.test_publisher import Job, check_pointers
from tests.s3.bucket import MIB, Bucket
from tests.s3.node import SIZES, drained, finished
from tests.support.nodes.durable_node import DurableNode, run
from tests.support.services import s3_faults
from tests.support.services.exchange import Fault
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw, User
from tests.support.services.s3_requests import Request
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.workloads import seeds

STORM = [
    s3_faults.slow_down(),
    s3_faults.internal_error(),
    s3_faults.reset_before_body(),
    s3_faults.reset_after_body(),
    s3_faults.stored_then(),
    s3_faults.reset_when_stored(),
    s3_faults.error_in_success(stored=True),
    s3_faults.error_in_success(stored=False, keepalive=True),
    s3_faults.truncate_answer(20),
    s3_faults.black_hole(),
    s3_faults.black_hole_when_stored(),
]
STORM_IN_BODIES = [
    s3_faults.reset_in_body(10),
    s3_faults.truncate_request(10),
    s3_faults.truncate_request(10, consistent=True),
    s3_faults.flip_byte_of_request(10),
]


def has_body(request: Request) -> bool:
    return int(request.headers.get("content-length", "0")) > 100


@pytest.mark.parametrize("attempt", range(2))
def test_bucket_is_always_consistent_under_random_faults(
    tmp_path: Path,
    make_store: Callable[..., S3Store],
    proxy: FaultProxy,
    bucket: Bucket,
    attempt: int,
) -> None:
    seed = seeds.seed() + 2 * attempt
    rng, dice = random.Random(seed), random.Random(seed + 1)
    wrong: list[str] = []
    changes = 0

    def look(request: Request) -> None:
        nonlocal changes
        changes += 1
        try:
            check_pointers(bucket.markers())
        except AssertionError as error:
            wrong.append(f"after {request.operation} {request.key} ({request.fault}): {error}")

    async def main() -> None:
        # long enough for `look`, which delays answers
        node = DurableNode(
            tmp_path, make_store(connect_timeout_s=1.0, read_timeout_s=1.0), sizes=SIZES
        )
        await node.mkdir("run")
        job = Job(node, rng)
        async with node.running():
            for step in range(12):
                await (job.save() if step < 3 else job.do_random_step())
                if rng.random() < 0.5:
                    await trio.sleep(rng.random() * 0.05)
                    node.publisher.retry_now()
            await drained(node)
            proxy.heal()
            await finished(node, bucket)
        node.close()

    proxy.on_change = look
    for fault in STORM:
        proxy.inject(fault, when=lambda _: dice.random() < 0.012, times=None)
    for fault in STORM_IN_BODIES:
        proxy.inject(fault, when=lambda r: has_body(r) and dice.random() < 0.02, times=None)
    run(main)
    assert not wrong, wrong[0]
    assert changes > 5


@pytest.mark.parametrize("fault", [s3_faults.reset_when_stored(), s3_faults.stored_then(500)])
def test_upload_with_lost_id_is_aborted(
    tmp_path: Path,
    make_store: Callable[..., S3Store],
    proxy: FaultProxy,
    bucket: Bucket,
    fault: Fault,
) -> None:
    """Otherwise its parts would cost money forever. Uploads of others to the same key remain."""
    others = bucket.begin("file")
    proxy.inject(s3_faults.slow_down(), operation="list_multipart_uploads")
    proxy.inject(fault, operation="create_multipart_upload", times=3)

    async def main() -> None:
        node = DurableNode(tmp_path, make_store(), sizes=SIZES)
        async with node.running():
            await node.write("file", b"f" * (2 * MIB))
            await drained(node)
            await node.tidied()
        assert bucket.objects() == await node.tree()
        node.close()

    run(main)
    assert bucket.upload_ids() == [others]
    assert proxy.count("create_multipart_upload") == 4


def test_problem_of_a_cancelled_upload_is_cleared(
    tmp_path: Path, make_store: Callable[..., S3Store], proxy: FaultProxy, bucket: Bucket
) -> None:
    proxy.inject(s3_faults.slow_down(), operation="create_multipart_upload", times=None)

    async def main() -> None:
        node = DurableNode(tmp_path, make_store(), sizes=SIZES)
        async with node.running():
            await node.write("file", b"f" * (2 * MIB))
            with trio.fail_after(DEADLINE_S):
                while not node.transfer.caller.troubles:  # noqa: ASYNC110 (there is no event to wait for)
                    await trio.sleep(0.01)
            await node.write("file", b"small now")
            await finished(node, bucket)
        node.close()

    run(main)


def test_local_writes_do_not_wait_for_s3(
    tmp_path: Path, make_store: Callable[..., S3Store], proxy: FaultProxy, bucket: Bucket
) -> None:
    """Requests stay unanswered for longer than this test may run."""
    rule = proxy.inject(s3_faults.black_hole(), times=None)

    async def main() -> None:
        node = DurableNode(
            tmp_path, make_store(connect_timeout_s=600.0, read_timeout_s=600.0), sizes=SIZES
        )
        await node.mkdir("d")
        async with node.running():
            await node.write("d/first", b"first")
            await trio.to_thread.run_sync(wait_until, lambda: rule.hits, "a request")
            for number in range(40):
                await node.write(f"d/{number}", bytes([number]) * 100_000)
                await node.rename(f"d/{number}", f"d/renamed-{number}")
                await trio.sleep(0.01)
            assert not node.transfer.caller.troubles  # no request has ended
            assert bucket.keys() == []
            proxy.heal()
            await finished(node, bucket)
        node.close()

    run(main)


def test_timeouts_are_reported_and_retried(
    tmp_path: Path, make_store: Callable[..., S3Store], proxy: FaultProxy, bucket: Bucket
) -> None:
    proxy.inject(s3_faults.black_hole(), times=None)

    async def main() -> None:
        node = DurableNode(tmp_path, make_store(read_timeout_s=1.0), sizes=SIZES)
        async with node.running():
            await node.write("f", b"data")
            with trio.fail_after(DEADLINE_S):
                while not node.transfer.caller.troubles:  # noqa: ASYNC110 (there is no event to wait for)
                    await trio.sleep(0.02)
            (trouble, *_) = node.transfer.caller.troubles.values()
            assert "timeout" in trouble.reason.lower()
            assert not trouble.permanent
            assert bucket.keys() == []
            proxy.heal()
            await finished(node, bucket)
        node.close()

    run(main)


@pytest.mark.parametrize("refusal", [s3_faults.access_denied(), s3_faults.no_such_bucket()])
def test_refusal_is_logged_and_keeps_the_data(
    tmp_path: Path,
    make_store: Callable[..., S3Store],
    proxy: FaultProxy,
    bucket: Bucket,
    refusal: Fault,
    caplog: pytest.LogCaptureFixture,
) -> None:
    rule = proxy.inject(refusal, times=None)
    code = refusal.__qualname__
    keys = ("small", "d/large")

    async def main() -> None:
        node = DurableNode(tmp_path, make_store(), sizes=SIZES)
        async with node.running():
            await node.write("small", b"s")
            await node.mkdir("d")
            await node.write("d/large", b"l" * (3 * MIB))
            troubles = node.transfer.caller.troubles
            with trio.fail_after(DEADLINE_S):
                while not all(key in troubles and troubles[key].attempts > 2 for key in keys):  # noqa: ASYNC110 (there is no event to wait for)
                    await trio.sleep(0.02)
            for key in keys:
                assert troubles[key].permanent
                assert code in troubles[key].reason
                # refused calls are retried rarely, though an early upload can begin beside a round
                first, *later = (seen for seen in proxy.requests if seen.key.endswith(f"/{key}"))
                again = [seen for seen in later if seen.operation == first.operation]
                assert again[1].at_s - first.at_s >= 1
            rule.remove()
            await finished(node, bucket)
        node.close()

    run(main)
    alarms = [record for record in caplog.records if record.levelname == "ERROR"]
    assert any(code in alarm.getMessage() for alarm in alarms)


def test_credentials_expire_during_file_upload(
    tmp_path: Path,
    make_store: Callable[..., S3Store],
    proxy: FaultProxy,
    bucket: Bucket,
    rgw: Rgw,
    credentials_file: Callable[[User], None],
) -> None:
    """Parts that were uploaded before are not sent again."""
    old, new = User(rgw.access_key, rgw.secret_key), rgw.second_key()
    credentials_file(old)

    def is_over(request: Request) -> bool:
        return (
            request.access_key == old.access_key and len(proxy.seen("upload_part", status=200)) >= 2
        )

    proxy.inject(s3_faults.expired_token(), when=is_over, times=None)

    async def main() -> None:
        node = DurableNode(tmp_path, make_store(), sizes=SIZES)

        def has_expired() -> bool:
            troubles = node.transfer.caller.troubles.values()
            return any("ExpiredToken" in trouble.reason for trouble in troubles)

        async with node.running():
            await node.write("large", os.urandom(8 * MIB) * 6)
            with trio.fail_after(DEADLINE_S):
                while not has_expired():  # noqa: ASYNC110 (there is no event to wait for)
                    await trio.sleep(0.01)
            await trio.sleep(0.3)
            assert not any(trouble.permanent for trouble in node.transfer.caller.troubles.values())
            credentials_file(new)
            await finished(node, bucket)
        node.close()

    run(main)
    sent = [request.query["partNumber"] for request in proxy.seen("upload_part", status=200)]
    assert sorted(sent) == ["1", "2", "3", "4", "5", "6"]
    assert proxy.count("create_multipart_upload") == 1


def test_a_symlink_replaced_during_a_round_keeps_its_target(tmp_path, store, monkeypatch):
    put, stored = store.put, []

    async def save(name):
        await node.write(name, b"weights")
        await node.symlink("current.tmp", name.encode())
        await node.rename("current.tmp", "current")
        for _ in range(2):  # the second sweep deletes the row of the old link
            node.vfs.sweep()

    def put_late(key, *rest):
        if key == "first":
            trio.from_thread.run(save, "second")
        etag = put(key, *rest)
        if key == "current":
            stored.append(store.read(key, 100)[0])
        return etag

    async def main():
        await save("first")
        async with node.running():
            await node.drained()
        node.close()

    monkeypatch.setattr(store, "put", put_late)
    node = DurableNode(tmp_path, store)
    run(main)
    assert stored == [b"first", b"second"]
