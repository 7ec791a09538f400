"""The parts of `ckptfs bench` on a plain directory that need no mount."""

import json
import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.errors import CkptfsError
from fs.storage.directory.listing import SCRATCH
from fs.storage.directory.store import DirectoryStore
from fs.storage.owner import Owned, Owner
from fs.storage.ownership import Ownership
from mount.bench.report import MOUNT, Row
from mount.bench.trial import crew
from mount.bench.trial.shard import BenchShard
from mount.bench.trial.verdict import BARE, judge, memory_for
from mount.cli.main import cli, run

ALONE = crew.find_place({})


@pytest.mark.parametrize(
    ("bare_s", "synced_s", "mount_s", "room", "expected", "words"),
    [
        (20, 21, 2, 500, "yes", "18.0 s less"),
        (20, 21, 2, 500, "yes", "7.00 s more for each start"),
        (20, 21, 2, 400, "yes", "RAM is short"),
        (20, 21, 2, 100, "no", "does not fit"),
        (2, 21, 2, 500, "with_fsync", "19.0 s less"),
        (20, 21, 18, 500, "no", "at most 3.00 s"),
        (0.5, 0.6, 0.1, 500, "no", "--size-mib"),
        (1, 1, 2, 500, "no", "at least as fast"),
        (1, 1, 2, 500, "no", "give your size"),
        (0.75, 0.75, 0.25, 500, "no", "speeds, it would pay from about --size-mib 2000"),
        (0.1, 0.5, 0.25, 500, "no", "with fsync, it would pay from about --size-mib 4000"),
        (20, 21, 18, 500, "no", "1% of the time if you save every 300.0 s"),
        (3, 3, 1, 500, "yes", "by 4 saves); uploads keep up with one save every 30.0 s"),
    ],
)
def test_verdict(bare_s, synced_s, mount_s, room, expected, words):
    rows = (Row("", "s", False, {BARE: [s, s, 999], MOUNT: [mount_s]}) for s in (bare_s, synced_s))
    verdict = judge(
        *rows, memory_for(100, replicas=1, room_bytes=room), size_mib=1000, start_s=7, stored_s=30
    )
    assert verdict.worth_it == expected and words in verdict.text
    assert verdict.text.startswith("not worth it here") == (expected == "no")
    assert ("--size-mib" in verdict.text) == (synced_s - mount_s < 1)


def test_tasks_of_any_distribution_make_one_whole():
    for rng in map(random.Random, range(200)):
        counts = [rng.randint(1, 4) for _ in range(rng.randint(1, 4))]
        nodes = [node for node, count in enumerate(counts) for _ in range(count)]
        rng.shuffle(nodes)
        template = rng.choice(
            [
                (
                    "SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_PROCID={0} SLURM_NTASKS={1} SLURM_NODEID={3} "
                    f"SLURM_NNODES={len(counts)} SLURM_STEP_TASKS_PER_NODE={','.join(map(str, counts))}"
                ),
                "OMPI_COMM_WORLD_RANK={0} OMPI_COMM_WORLD_SIZE={1} OMPI_COMM_WORLD_LOCAL_SIZE={2}",
                "PMI_RANK={0} PMI_SIZE={1} MPI_LOCALNRANKS={2}",
            ]
        )
        lines = (template.format(rank, len(nodes), counts[n], n) for rank, n in enumerate(nodes))
        places = [crew.find_place(dict(word.split("=") for word in line.split())) for line in lines]
        assert [place.rank for place in places] == list(range(len(nodes))), template
        assert sum(place.part for place in places) == pytest.approx(1)
        assert len({place.key for place in places}) == 1


def test_load_notices_another_save(tmp_path):
    shard = BenchShard(tmp_path, 0, (1 << 20) + 3)
    assert shard.save(1) and shard.save(2) and shard.load(1)
    assert shard.path(1).stat().st_size == (1 << 20) + 3
    shard.path(1).rename(shard.path(2))
    with pytest.raises(OSError, match="differs"):
        shard.load(2)


def test_failure_of_one_task_stops_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(crew, "BEAT_S", 0.02)

    def task(rank):
        with crew.joined(tmp_path, ALONE._replace(rank=rank, part=1 / 3), lambda: None) as own:
            assert sorted(own.gather(rank)) == [0, 1, 2]
            own.gather(1 / (rank - 1))

    with ThreadPoolExecutor(3) as pool:
        tasks = [pool.submit(task, rank) for rank in range(3)]
    errors = [type(task.exception()) for task in tasks]
    assert errors == [crew.CrewStopped, ZeroDivisionError, crew.CrewStopped]
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(("limit", "words"), [("MEET_S", "not all"), ("SILENT_S", "sign of life")])
def test_missing_task_ends_the_wait(tmp_path, monkeypatch, limit, words):
    monkeypatch.setattr(crew, "BEAT_S", 0.02)
    monkeypatch.setattr(crew, limit, 0.1)
    with crew.joined(tmp_path, ALONE._replace(part=0.5), lambda: None) as own:
        if limit == "SILENT_S":
            (own.path / "tasks/1").touch()
        with pytest.raises(CkptfsError, match=words):
            own.gather()
    assert os.listdir(tmp_path) == []


def test_only_silent_scratch_directories_are_removed(tmp_path):
    dead, live, users = (tmp_path / name for name in (f"{SCRATCH}1", f"{SCRATCH}2", "mine"))
    for path in (dead, live, users):
        (path / "tasks").mkdir(parents=True)
        os.utime(path, (1, 1))
    (live / "tasks/0").touch()
    with crew.joined(tmp_path, ALONE, lambda: None):
        pass
    assert set(tmp_path.iterdir()) == {live, users}


@pytest.mark.parametrize("order", [1, -1])
def test_scratch_store_does_not_overlap_that_of_a_job(tmp_path, order):
    def claim(path):
        path.mkdir(exist_ok=True)
        Ownership(DirectoryStore(str(path)), Owner(path.name, path.name)).claim()

    with crew.joined(tmp_path, ALONE, lambda: None) as own:
        for path in [tmp_path, own.path / "store"][::order]:
            claim(path)
        with pytest.raises(Owned, match="overlaps"):
            claim(tmp_path / "other")


def test_missing_directory_is_one_line_and_json(tmp_path, capsys):
    assert run(cli, ["bench", str(tmp_path / "missing"), "--json"]) == 3
    output = capsys.readouterr()
    assert output.err == f"ckptfs: {json.loads(output.out)['error']}\n"
    assert "missing: not a directory" in output.err
