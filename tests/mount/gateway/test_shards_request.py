"""The elected node confirms the shards of all ranks in one request. On the virtual clock."""

import pytest

from mount.gateway import shards
from mount.node.elected import shards as elected
from tests.mount.gateway.test_hyperpod import metadata
from tests.support.virtual.cluster import LEASE_S, run

BELOW = b"step_1/checkpoint.pt"


@pytest.mark.slow
def test_only_readable_shards_are_confirmed(monkeypatch):
    monkeypatch.setattr(elected, "PAGE_ENTRIES", 3)

    async def sizes(node, uid=0):
        first = await node.ask("shards", "job", uid, below=BELOW)
        rest = await node.ask("shards", "job", uid, below=BELOW, after_cookie=first.next_cookie)
        assert first.next_cookie and not rest.next_cookie
        return first.sizes | rest.sizes

    async def story(cluster):
        a, b, c = [await cluster.add(name) for name in "abc"]
        for rank, node in enumerate((a, a, a, b)):
            await node.write(f"job/rank_{rank}/step_1/checkpoint.pt", bytes(rank + 1))
        await a.write("job/rank_4/step_2/checkpoint.pt", b"other step")
        await cluster.sleep(5)
        assert await sizes(c) == {f"rank_{rank}": rank + 1 for rank in range(4)}
        await a.chmod("job/rank_0", 0o700)
        await b.remove("job/rank_1/step_1/checkpoint.pt")
        assert await sizes(c, uid=1000) == {"rank_2": 3, "rank_3": 4}
        b.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert "rank_3" not in await sizes(c)

    run(story, replicas=0)


def test_gateway_opens_only_the_shards_without_a_confirmation(tmp_path, monkeypatch):
    store, ranks = shards.Shards(tmp_path), 20
    sizes = {f"rank_{rank}": 4 for rank in range(ranks)}
    monkeypatch.setattr(shards, "_confirmed_sizes", lambda directory, below: sizes)
    (home := tmp_path / "job/rank_0/step_1").mkdir(parents=True)
    (home / shards.METADATA).write_bytes(metadata(ranks))
    assert store.is_complete("job", "1")
    sizes["rank_0"] = 3
    assert not store.is_complete("job", "1")
    del sizes["rank_0"]
    assert not store.is_complete("job", "1")
    (home / shards.SHARD).write_bytes(b"data")
    assert store.is_complete("job", "1")
