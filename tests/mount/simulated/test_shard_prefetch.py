"""Reading the index of a save fetches the start of its shards from a bucket."""

import pytest

from fs.cache.downloads.partial_file import RANGE_BYTES
from fs.storage.base import StoreError
from mount.node import shard_prefetch
from tests.mount.simulated.test_mount_prefetch import MIB, Bucket, limit_arenas
from tests.support.virtual.cluster import run

SHARDS = [f"run/step_1/__{rank}_0.distcp" for rank in range(4)]
PIECES = [f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]
INDEXES = "run/step_1/.metadata", "run/step_1/__2.metadata", "model.safetensors.index.json"
OTHERS = "run/step_1/config.json", "run/step_2/__0_0.distcp"


@pytest.fixture(autouse=True)
def _room_and_no_other_prefetch(monkeypatch):
    async def nothing(*arguments):
        pass

    monkeypatch.setattr("mount.node.node.prefetch_for_mount", nothing)
    limit_arenas(monkeypatch, 1024 * MIB)


def sent_after(reads, *, nodes=1, shard_bytes=MIB, is_bucket=True, is_failing=False, **settings):
    """Returns the bytes of weights that the store has sent, by key, after the first node has read some files."""

    def fail(key, *arguments):
        raise StoreError("503 SlowDown")

    async def story(cluster):
        store = cluster.store
        store.limits = store.limits._replace(reads_per_block=4 if is_bucket else 1)
        for key in (*SHARDS, *PIECES, *INDEXES, *OTHERS):
            store.put(key, b"index" if key in INDEXES else bytes(shard_bytes), {})
        bucket = Bucket(cluster)
        first, *_ = [await cluster.add() for _ in range(nodes)]
        await cluster.sleep(10)
        working = store.read_into
        if is_failing:
            store.read_into = lambda key, *rest: (fail if key in SHARDS else working)(key, *rest)
        for key in reads:
            await first.read(key)
            await cluster.sleep(200)
            store.read_into = working
        return {
            key: size for key, size in bucket.sent.items() if key in (*SHARDS, *PIECES, OTHERS[1])
        }

    return run(story, has_store=True, **settings)


@pytest.mark.parametrize("settings", [{}, {"cluster": ""}], ids=["cluster", "alone"])
@pytest.mark.parametrize(
    ("read", "fetched"),
    [*zip(INDEXES, (SHARDS, SHARDS[2:3], PIECES), strict=True), (OTHERS[0], [])],
)
def test_an_index_fetches_its_shards(read, fetched, settings):
    assert sent_after([read], **settings) == dict.fromkeys(fetched, MIB)


def test_a_node_takes_the_shards_of_its_ranks():
    assert sent_after([INDEXES[0]], nodes=2).keys() == {*SHARDS[:2]}


def test_the_shards_share_one_allowance(monkeypatch):
    monkeypatch.setattr(
        "fs.cache.downloads.fetcher.Fetcher.allowed_bytes", lambda _: 4 * RANGE_BYTES
    )
    sent = sent_after([INDEXES[0]], shard_bytes=RANGE_BYTES + 1)
    assert sent == dict.fromkeys(SHARDS, RANGE_BYTES)


def test_the_load_does_not_fetch_the_shards_again():
    assert sent_after([INDEXES[0], *SHARDS]) == dict.fromkeys(SHARDS, MIB)


def test_a_failed_prefetch_leaves_the_shards_to_the_load():
    assert sent_after([INDEXES[0], SHARDS[0]], is_failing=True) == {SHARDS[0]: MIB}


def test_a_node_that_has_a_shard_fetches_no_others():
    assert sent_after([SHARDS[3], INDEXES[0]]).keys() == {SHARDS[3]}


def test_a_directory_and_a_large_cluster_get_no_prefetch(monkeypatch):
    assert not sent_after([INDEXES[0]], is_bucket=False)
    monkeypatch.setattr(shard_prefetch, "MAX_NODES", 1)
    assert not sent_after([INDEXES[0]], nodes=2)


def test_shards_take_only_free_memory(monkeypatch):
    limit_arenas(monkeypatch, 5 * MIB)
    assert len(sent_after([INDEXES[0]])) == 2
