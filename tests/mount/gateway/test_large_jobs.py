"""The gateway answers a large job without parsing its metadata, and still offers only complete steps."""

import json
import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from mount.gateway import dcp_metadata, hyperpod, retention, shards
from mount.gateway.shards import Shards
from tests.mount.gateway.test_hyperpod import Client, client, metadata  # noqa: F401  (a fixture)
from tests.support.waiting import DEADLINE_S, wait_until

# ruff: noqa: F811


@pytest.fixture
def parses(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The files that were parsed to answer a request. All metadata count as large."""
    parsed, read_file = [], dcp_metadata.read_file
    monkeypatch.setattr(shards, "MAX_PARSED_BYTES", 0)

    def count(path, *how):
        if not threading.current_thread().name.startswith("retention"):
            parsed.append(path)
        return read_file(path, *how)

    monkeypatch.setattr(dcp_metadata, "read_file", count)
    monkeypatch.setattr(retention, "WAIT_S", DEADLINE_S)
    return parsed


def save(client: Client, step: int, ranks=range(3), data: bytes = b"", world_size: int = 3) -> None:
    for rank in ranks:
        assert client.ask("POST", f"/v1/cp/checkpoints/run/{rank}/{step}", b"data")[0] == 200
    url = f"/v1/cp/checkpoints/run/{world_size}/{step}"
    assert client.ask("POST", url, data or metadata(3))[0] == 200


def latest(client: Client) -> list[int]:
    status, body = client.ask("GET", "/v1/cp/checkpoints/run/latest?limit=3")
    assert status in (200, 404)
    return json.loads(body) if status == 200 else []


def store_without_record(root: Path, step: int, data: bytes) -> None:
    """Stores a step of three ranks as 0.8.0 did."""
    for rank in range(3):
        (root / f"run/rank_{rank}/step_{step}").mkdir(parents=True)
        (root / f"run/rank_{rank}/step_{step}/checkpoint.pt").write_bytes(b"data")
    (root / f"run/rank_0/step_{step}/metadata.metadata").write_bytes(data)


def test_save_and_resume_parse_nothing(client: Client, parses: list[Path], tmp_path: Path) -> None:
    for step in range(1, 5):
        save(client, step)
    assert Shards(tmp_path).latest("run", 3) == latest(client) == [4, 3, 2]
    reader = Client(client.port)
    assert reader.ask("GET", "/v1/cp/checkpoints/run/3/4") == (200, metadata(3))
    assert reader.ask("GET", "/v1/cp/checkpoints/run/2/4") == (200, b"data")
    (tmp_path / "run/rank_1/step_4/checkpoint.pt").unlink()
    assert latest(client)[0] == 3
    assert not parses


@pytest.mark.parametrize("missing", range(3))
def test_step_without_a_shard_is_not_offered(client: Client, parses, missing: int) -> None:
    save(client, 1)
    save(client, 2, {0, 1, 2} - {missing})
    assert latest(client) == [1]


@pytest.mark.parametrize("name", ["rank_2/step_2/checkpoint.pt", "step_2/metadata.metadata"])
def test_step_with_a_lost_file_is_not_offered(client: Client, monkeypatch, name: str) -> None:
    save(client, 1)
    save(client, 2)
    monkeypatch.setattr(
        os, "getxattr", lambda path, _: b"lost" if os.readlink(path).endswith(name) else b"local"
    )
    assert latest(client) == [1]


@pytest.mark.parametrize("world_size", [0, 2, 5, 10**17])
def test_metadata_decide_if_world_size_is_wrong(client, parses, tmp_path, world_size) -> None:
    save(client, 1, world_size=world_size)
    assert latest(client) == [1]
    (tmp_path / "run/rank_2/step_1/checkpoint.pt").unlink()
    assert latest(client) == []
    assert len(parses) == 1


def test_small_metadata_give_the_sizes_of_shards(client: Client) -> None:
    save(client, 1)
    save(client, 2, data=metadata(3, length=5))
    assert latest(client) == [1]


def test_a_short_shard_of_an_earlier_save_displaces_no_step(client: Client, parses) -> None:
    client.ask("POST", "/v1/cp/namespaces/run?num_ranks=3&steps_retained=1")
    save(client, 1)
    assert client.ask("POST", "/v1/cp/checkpoints/run/1/2", b"old")[0] == 200
    save(client, 2, ranks=[0, 2])
    assert latest(client) == [1]


def test_cut_off_large_metadata_are_not_offered(client: Client, parses: list[Path]) -> None:
    save(client, 1, data=metadata(3)[:-9])
    assert latest(client) == []


def test_steps_of_0_8_0_are_parsed_once(client: Client, parses: list[Path], tmp_path: Path) -> None:
    store_without_record(tmp_path, 1, metadata(3))
    store_without_record(tmp_path, 2, metadata(3, length=5))
    store_without_record(tmp_path, 3, metadata(4))
    store_without_record(tmp_path, 4, b"damaged")
    with ThreadPoolExecutor(8) as ranks:
        assert list(ranks.map(latest, [Client(client.port) for _ in range(8)])) == [[1]] * 8
    assert latest(client) == [1]
    assert len(parses) == 4


@pytest.mark.parametrize(
    "record",
    [b"", b"\xff", b'{"metadata_bytes":1,"shard_bytes":{}}', b'{"metadata_bytes":%d,"shard_bytes":{"-1":0}}'],
)  # fmt: skip
def test_metadata_decide_if_the_record_is_bad(client: Client, tmp_path, record: bytes) -> None:
    for step in (1, 2):
        save(client, step)
        text = record.replace(b"%d", b"%d" % len(metadata(3)))
        (tmp_path / f"run/rank_0/step_{step}/sizes.json").write_bytes(text)
    (tmp_path / "run/rank_1/step_2/checkpoint.pt").unlink()
    assert latest(client) == [1]


@pytest.mark.parametrize(
    "change", [{"rank": -1}, {"rank": 10**30}, {"offset": None}, {"length": float("inf")}]
)
def test_bad_metadata_do_not_hide_other_steps(client: Client, change: dict[str, object]) -> None:
    save(client, 1)
    save(client, 2, data=metadata(3, **change))
    assert latest(client) == [1]


def test_large_job_gets_only_its_newest_complete_step(client: Client, monkeypatch) -> None:
    monkeypatch.setattr(shards, "MAX_CHECKED", 3)
    save(client, 1)
    save(client, 2)
    save(client, 3, [0, 2])
    assert latest(client) == [2]


def test_ranks_share_a_search_unless_a_save_is_newer(tmp_path: Path, monkeypatch) -> None:
    store, searches, waiting, goes_on = Shards(tmp_path), [], [], threading.Event()
    search = store._search

    def slow_search(name: str, limit: int) -> list[int]:
        searches.append(steps := search(name, limit))
        goes_on.wait(DEADLINE_S)
        return steps

    class CountedFuture(Future):
        def result(self, timeout=None):
            waiting.append(self)
            return super().result(timeout)

    monkeypatch.setattr(store, "_search", slow_search)
    monkeypatch.setattr(shards, "Future", CountedFuture)
    store_without_record(tmp_path, 1, metadata(3))
    with ThreadPoolExecutor(9) as ranks:
        answers = [ranks.submit(store.latest, "run", 3) for _ in range(8)]
        wait_until(lambda: searches and len(searches) + len(waiting) == 8, "eight requests")
        store_without_record(tmp_path, 2, metadata(3))
        answers.append(ranks.submit(store.latest, "run", 3))
        wait_until(lambda: len(searches) + len(waiting) == 9, "the next request")
        goes_on.set()
    assert [answer.result() for answer in answers] == [[1]] * 8 + [[2, 1]]
    assert len(searches) == 2


def test_slow_retention_spares_a_step_that_is_saved_again(client, tmp_path, monkeypatch) -> None:
    """A run begins at step 1 again, and reaches the step of an earlier run while that is deleted."""
    client.ask("POST", "/v1/cp/namespaces/run?num_ranks=3&steps_retained=1")
    store_without_record(tmp_path, 2, metadata(3))
    for path in tmp_path.glob("run/rank_*/step_2/*"):
        os.utime(path, (1, 1))
    has_begun, goes_on, has_ended = (threading.Event() for _ in range(3))
    delete_step = Shards._delete_step

    def delete_late(*arguments) -> None:
        has_begun.set()
        goes_on.wait(DEADLINE_S)
        delete_step(*arguments)
        has_ended.set()

    monkeypatch.setattr(Shards, "_delete_step", delete_late)
    save(client, 1)
    assert has_begun.wait(DEADLINE_S) and not has_ended.is_set()
    assert client.ask("POST", "/v1/cp/checkpoints/run/1/2", b"new!")[0] == 200
    goes_on.set()
    assert has_ended.wait(DEADLINE_S)
    assert [path.read_bytes() for path in tmp_path.glob("run/rank_*/step_2/*")] == [b"new!"]


def test_gateway_serves_before_it_sweeps(tmp_path: Path, monkeypatch) -> None:
    abandoned, is_serving, sweep = tmp_path / ".tmp-1", threading.Event(), Shards.sweep
    abandoned.touch()
    os.utime(abandoned, (1, 1))
    monkeypatch.setattr(hyperpod, "ABANDONED_S", 0)
    monkeypatch.setattr(Shards, "sweep", lambda self: is_serving.wait(DEADLINE_S) and sweep(self))
    monkeypatch.setattr(hyperpod.Gateway, "serve_forever", lambda _: is_serving.set())
    hyperpod.serve(tmp_path, ("127.0.0.1", 0), may_reset=False)
    wait_until(lambda: not abandoned.exists(), "the sweep")
