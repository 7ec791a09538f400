"""Each lost node's part of a checkpoint goes to the node that replaces it."""

import stat
import time
import uuid

import pytest
import trio

from fs.checkpoints.records import SavedFile, SeriesRecord
from fs.checkpoints.save import Save, SaveListing
from fs.checkpoints.saves import SaveHistory
from replicator.cluster.etcd import Etcd, Txn
from replicator.cluster.names.model.content_versions import next_version
from replicator.cluster.schema import node_key
from replicator.saves.book import KeptSeries
from replicator.saves.cluster.vacancies import SAME_JOB_NS, Vacancies, part_of


def save_of(label, arenas, saved_ns=1):
    files = (
        SavedFile(f"{label}/{arena}.pt", arena, next_version(arena, 0), 9, saved_ns, stat.S_IFREG)
        for arena in arenas
    )
    by_key = {file.key: file for file in files}
    return Save(label, saved_ns, SaveListing(files=by_key), by_key)


def test_a_part_has_the_files_of_the_last_job_of_a_node():
    now_ns = 10 * SAME_JOB_NS
    saves = [
        save_of("earlier_job", [1, 2], now_ns - 2 * SAME_JOB_NS),
        save_of("model", [1, 2], now_ns - 1),
        save_of("optimizer", [1, 2], now_ns),
        save_of("other_job", [2], now_ns + 2 * SAME_JOB_NS),
    ]
    assert [file.key for file in part_of(1, saves)] == ["optimizer/1.pt", "model/1.pt"]
    assert part_of(3, saves) == []


@pytest.mark.services
def test_each_vacancy_goes_to_one_node_with_a_new_name(etcd):
    dead = {arena: f"n{arena}" for arena in range(1, 13)}
    save = save_of("step_1", dead)
    history = SaveHistory(is_fixed=False, settle_ns=1)
    history.saves, history.current = [save], {save.label: save}
    series = KeptSeries(SeriesRecord("step", False), history, needs_review=False)

    async def main():
        client = Etcd(etcd.endpoints, f"/{uuid.uuid4()}/".encode())
        vacancies, taken = Vacancies(client), []
        await vacancies.announce(dead | {99: "wrote_nothing"}, [series])
        assert await vacancies.take_any(started_ns=0) is None
        await client.txn(Txn().put(node_key("n1"), b"alive"))
        assert [key for key, _ in (await vacancies.take("n2")).files] == ["step_1/2.pt"]

        async def join():
            if (vacancy := await vacancies.take_any(time.time_ns())) is not None:
                taken.append(vacancy.node)

        async with trio.open_nursery() as nursery:
            for _ in range(15):
                nursery.start_soon(join)
        assert sorted(taken) == sorted({*dead.values()} - {"n1", "n2"})
        assert await vacancies.take("n3") is not None
        assert await vacancies.take("n3") is None

    trio.run(main)
