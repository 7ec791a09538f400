"""The nodes of a new cluster have the newest checkpoint of a bucket of Ceph in RAM before the job asks for it."""

import os
import re

import pytest

from tests.support.services.fault_proxy import FaultProxy
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services]
SHARE_IS_DONE = re.compile(
    r"node b joined.*prefetched \d+ MiB of run/step_20/ in \S+ s: done", re.S
)


def test_new_cluster_loads_its_checkpoint_from_ram(node, rgw):
    bucket, nodes = rgw.new_bucket(), [node("a"), node("b")]
    shards = [f"run/step_20/__{rank}_0.distcp" for rank in range(2)]
    saved = {key: os.urandom(9 << 20) for key in shards} | {"run/step_20/.metadata": b"index"}
    for key, data in saved.items():
        for step in ("step_10", "step_20"):
            rgw.owner.put_object(Bucket=bucket, Key=key.replace("step_20", step), Body=data)

    with FaultProxy(rgw.port) as proxy:

        def downloads():
            keys = (request.key for request in proxy.seen("get_object"))
            return [key for key in keys if key.startswith("run/")]

        store = "--durable", f"s3://{bucket}", "--s3-endpoint", proxy.url
        for one in nodes:
            one.mount.env |= rgw.credentials_env()
            one.start("--cluster", "auto", *store)
        wait_until(
            lambda: all(SHARE_IS_DONE.search(one.mount.log()) for one in nodes), "both shares"
        )
        before = downloads()
        assert set(before) == saved.keys()
        for one, shard in zip(nodes, shards, strict=True):
            for key in ("run/step_20/.metadata", shard):
                assert (one.path / key).read_bytes() == saved[key]
        assert downloads() == before
