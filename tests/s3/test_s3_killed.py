"""Nodes that are killed after S3 executed a request and before its answer: the next process continues correctly."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from fs.storage.base import StoreError
from fs.storage.s3.store import S3Store
from replicator.writeback.change_notices import find_unrecorded
from tests.s3.bucket import MIB, Bucket
from tests.s3.node import SIZES, drained, finished
from tests.support.nodes.durable_node import DurableNode, run
from tests.support.services import s3_faults
from tests.support.services.exchange import CHANGES, Exchange
from tests.support.services.fault_proxy import FaultProxy
from tests.support.tiers import mostly_long


class Killed(BaseException):
    """Stands for kill -9: no handler catches it."""


class Dying:
    """An object store whose process is killed when an answer is lost."""

    def __init__(self, store: S3Store) -> None:
        self._store = store
        self.dead = False

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        if not callable(found):
            return found

        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                return found(*args, **kwargs)
            except StoreError:
                if self.dead:
                    raise Killed from None
                raise

        return call


async def story(node: DurableNode) -> None:
    """Creates, uploads, renames, overwrites and deletes files."""
    await node.mkdir("d")
    await node.write("d/small", b"small")
    await node.write("d/large", b"L" * (9 * MIB))
    await drained(node)
    await node.rename("d", "e")
    await node.write("e/large", b"M" * (2 * MIB + 1))
    await node.chmod("e/small", 0o600)
    await drained(node)
    await node.unlink("e/small")
    await drained(node)


async def abandon_an_upload(node: DurableNode, proxy: FaultProxy) -> None:
    """Deletes a file whose parts the store refuses. Its multipart upload is then aborted."""
    await node.write("kept", b"kept")
    await drained(node)
    with proxy.inject(s3_faults.access_denied(), operation="upload_part", times=None) as rule:
        await node.write("abandoned.tmp", b"A" * (9 * MIB))
        while not rule.hits:  # noqa: ASYNC110 (the proxy runs in threads)
            await trio.sleep(0.02)
        await node.unlink("abandoned.tmp")
        await drained(node)
        await node.tidied()


@pytest.mark.parametrize(
    "operation",
    mostly_long(
        [*CHANGES, "create_multipart_upload", "upload_part", "abort_multipart_upload"],
        "complete_multipart_upload",
        "create_multipart_upload",
        "abort_multipart_upload",
    ),
)
def test_a_kill_between_request_and_answer_loses_no_file(
    tmp_path: Path,
    make_store: Callable[..., S3Store],
    proxy: FaultProxy,
    bucket: Bucket,
    operation: str,
) -> None:
    """Kills the node after the n-th request of each kind, for every n."""

    def killed(nth: int) -> bool:
        store = Dying(make_store())

        def execute_and_kill(exchange: Exchange) -> None:
            for _ in exchange.answer_body(exchange.forward()):
                pass
            store.dead = True
            exchange.reset()

        rule = proxy.inject(execute_and_kill, operation=operation, nth=nth)
        directory = tmp_path / str(nth)
        node = DurableNode(directory, store, sizes=SIZES)  # type: ignore[arg-type]

        async def main() -> None:
            async with node.running():
                if operation == "abort_multipart_upload":
                    await abandon_an_upload(node, proxy)
                else:
                    await story(node)

        try:
            run(main)
        except BaseException as error:
            if not store.dead or not _is_of(error, Killed):
                raise
        rule.remove()
        node.index.db.rollback()
        node.close()
        return store.dead

    async def check_recovery(nth: int) -> None:
        node = DurableNode(tmp_path / str(nth), make_store(), sizes=SIZES)
        node.vfs.recover([], fresh_mount=False)
        find_unrecorded(node.index, node.differences, node.transfer.open_files)
        async with node.running():
            await finished(node, bucket)
        for row in node.index.regular_files():
            assert not row.nlink or node.objects.is_durable(row.ino, row.version)
        # empty the bucket for the next n
        async with node.running():
            for path in sorted(await node.tree(), reverse=True):
                await (node.rmdir(path[:-1]) if path.endswith("/") else node.unlink(path))
            await finished(node, bucket)
        node.close()

    nth = 1
    while killed(nth):
        run(functools.partial(check_recovery, nth))
        nth += 1
    assert nth > 1, "the node was never killed"


def _is_of(error: BaseException, kind: type[BaseException]) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(_is_of(inner, kind) for inner in error.exceptions)
    return isinstance(error, kind)
