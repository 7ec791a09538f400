"""Helpers for a node without a mount that uploads to S3 (tests.support.nodes.durable_node)."""

import trio

from fs.storage.base import TEMPORARY
from replicator.writeback.context import TransferSizes
from tests.s3.bucket import MIB, Bucket
from tests.support.nodes.durable_node import DurableNode
from tests.support.waiting import DEADLINE_S

# All S3 parts but the last need at least 5 MiB.
SIZES = TransferSizes(part_bytes=8 * MIB, single_put_bytes=1 * MIB, uploads=3)


async def drained(node: DurableNode) -> None:
    """Waits until everything is uploaded. Retries failures at once."""
    with trio.fail_after(DEADLINE_S):
        while not node.durable.is_saved(""):
            node.publisher.retry_now()
            await trio.sleep(0.02)


def _temporary_keys(bucket: Bucket) -> list[str]:
    keys = bucket.keys()
    return [key for key in keys if key.startswith(TEMPORARY)]


async def finished(node: DurableNode, bucket: Bucket) -> None:
    """Waits until everything is uploaded, and checks that the bucket has exactly the files of the node."""
    await drained(node)
    await node.tidied()
    with trio.fail_after(DEADLINE_S):
        while _temporary_keys(bucket) and not node.publisher.remains.has_intents:  # noqa: ASYNC110
            await trio.sleep(0.1)
    # After an error, the publisher removes temporary objects much later.
    stored = {key: data for key, data in bucket.objects().items() if not key.startswith(TEMPORARY)}
    assert stored == await node.tree()
    assert bucket.uploads() == []
    with trio.move_on_after(DEADLINE_S):
        while (
            node.transfer.caller.troubles
        ):  # a manifest follows its objects, and may still be retried
            node.publisher.retry_now()
            await trio.sleep(0.02)
    assert node.transfer.caller.troubles == {}, node.transfer.caller.troubles
