"""After 409 for the completion of a multipart upload, AWS never completes it: the upload must begin again."""

from __future__ import annotations

import pytest

from tests.s3.bucket import MIB
from tests.s3.node import SIZES, drained, finished
from tests.support.nodes.durable_node import DurableNode, run
from tests.support.services import s3_faults


def spoil_next_upload(proxy):
    """Answers each completion of the next multipart upload with 409. Returns the rule."""
    spoiled = []

    def is_spoiled(request) -> bool:
        spoiled.append(request.query["uploadId"])
        return spoiled[-1] == spoiled[0]

    conflict = s3_faults.answer(409, "ConditionalRequestConflict")
    return proxy.inject(
        conflict, operation="complete_multipart_upload", when=is_spoiled, times=None
    )


@pytest.mark.parametrize("change", ["new file", "overwrite", "copy in parts", "refused copy"])
def test_upload_begins_again_after_a_conflict(tmp_path, make_store, proxy, bucket, change):
    async def main() -> None:
        store = make_store()
        if change == "copy in parts":
            store.limits = store.limits._replace(max_copy_bytes=MIB)
        node = DurableNode(tmp_path, store, sizes=SIZES)
        async with node.running():
            await node.write("old", b"1" * (2 * MIB))
            await drained(node)
            rule = spoil_next_upload(proxy)
            if change == "refused copy":
                proxy.inject(s3_faults.access_denied(), operation="copy_object", times=None)
            if "copy" in change:
                await node.rename("old", "new")
            else:
                await node.write("old" if change == "overwrite" else "new", b"2" * (2 * MIB))
            await finished(node, bucket)
            assert rule.hits == 1
        node.close()

    run(main)


def test_upload_is_completed_after_the_deletion_of_its_key(make_store, proxy):
    store = make_store()
    etag, upload_id = store.put("index", b"old", {}), store.start("index", {}, 5 * MIB)
    parts = [(1, store.put_part("index", upload_id, 1, b"new"))]
    store.delete("index", etag)
    proxy.inject(
        s3_faults.answer(409, "ConditionalRequestConflict"),
        operation="complete_multipart_upload",
        when=lambda request: "if-none-match" in str(request.headers).lower(),
    )
    store.complete("index", upload_id, parts, "")
    assert store.read("index", 9)[0] == b"new"
