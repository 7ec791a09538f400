"""Amazon S3 never completes a multipart upload whose key has changed meanwhile: the upload must begin again."""

import itertools

import pytest

from fs.storage.base import ABSENT, UploadMissing
from fs.storage.intents import INTENTS, Intent, NameChange, finish_intents
from fs.storage.manifests import write_record
from fs.storage.s3.conditions import MAX_VOID
from tests.s3.bucket import MIB
from tests.s3.node import SIZES, drained, finished
from tests.support.nodes.durable_node import DurableNode, run
from tests.support.services import s3_faults
from tests.support.services.amazon import AmazonBucket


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


@pytest.mark.parametrize("change", ["deleted", "deleted and written", "written again"])
def test_void_upload_is_not_completed(store, proxy, bucket, change):
    etag, upload_id = store.put("index", b"old", {}), store.start("index", {}, 5 * MIB)
    parts = [(1, store.put_part("index", upload_id, 1, b"new"))]
    if "deleted" in change:
        store.delete("index", etag)
    if "written" in change:
        store.put("index", b"old", {})
    with pytest.raises(UploadMissing):
        store.complete("index", upload_id, parts, etag if "written" in change else ABSENT)
    assert bucket.objects() == ({"index": b"old"} if "written" in change else {})


def test_service_that_refuses_true_conditions_gets_none(store, proxy, bucket):
    proxy.inject(
        s3_faults.answer(412, "PreconditionFailed"),
        operation="complete_multipart_upload",
        when=lambda request: "if-match" in request.headers,
        times=None,
    )
    etag = store.put("f", b"old", {})

    def upload():
        upload_id = store.start("f", {}, 5 * MIB)
        store.complete("f", upload_id, [(1, store.put_part("f", upload_id, 1, b"new"))], etag)

    for _ in range(MAX_VOID):
        with pytest.raises(UploadMissing):
            upload()
    upload()
    assert bucket.objects() == {"f": b"new"}


@pytest.mark.parametrize("rules", ["amazon", "ceph"])
def test_intent_of_0_7_completes_no_void_upload(store, proxy, bucket, rules):
    """That release has begun the upload of an index before it deleted the old one. The other intent is finished."""
    proxy.amazon = proxy.amazon if rules == "amazon" else None
    meta = {"ckptfs-generation": "2"}
    etags = {
        key: store.put(key, b"old", {}) for key in ("a/index", "a/shard", "b/index", "b/shard")
    }
    upload_id = store.start("a/index", meta, 5 * MIB)
    store.put_part("a/index", upload_id, 1, b"new")
    for run_name, contents in (("a", {"upload_id": upload_id}), ("b", {"data": b"new"})):
        index, shard = f"{run_name}/index", f"{run_name}/shard"
        changes = (
            NameChange(index, etags[index]),
            NameChange(shard, etags[shard], meta, b"new"),
            NameChange(index, etags[index], meta, **contents),
        )
        write_record(store, f"{INTENTS}{run_name}.json", Intent.of((), changes, is_whole=True))
        store.delete(index)
    finish_intents(store, lambda: None)
    kept = etags.keys() - ({"a/index"} if rules == "amazon" else set())
    assert bucket.objects() == dict.fromkeys(kept, b"new")


def test_saves_arrive_through_all_of_amazons_rules(
    tmp_path, make_store, proxy, bucket, rgw, monkeypatch
):
    proxy.amazon = AmazonBucket(rgw, errors=0.1)
    for name, value in AmazonBucket.credentials(tmp_path, token_s=0.5).items():
        monkeypatch.setenv(name, value)

    async def main() -> None:
        node = DurableNode(tmp_path, make_store(max_copy_bytes=5 * MIB), sizes=SIZES)
        async with node.running():
            await node.mkdir("last")
            for step in itertools.count():
                for name, size in (("__0_0.distcp", 6 * MIB), (".metadata", 70_000)):
                    await node.write(f"last/{name}", b"%d" % (step % 10) * size)
                await drained(node)
                if step and {400, 503} <= {request.status for request in proxy.requests}:
                    break
            await node.rename("last", "prev")
            await finished(node, bucket)
        node.close()

    run(main)
    assert not proxy.amazon.void_completions and proxy.count("upload_part_copy")
