"""Random losses in saves and databases: the plan never combines files that do not fit."""

import random
import stat

from fs.writers.writes import Kind, Write
from replicator.cluster.names.model.content_versions import ARENA_BITS, closed_ns
from replicator.cluster.names.model.records import Record, replace
from replicator.cluster.names.model.version_origins import Origin, pack_origin
from replicator.cluster.names.old_versions.previous_copies import PreviousCopy
from replicator.replicas.fallback.plan import File, Offer, find_units, plan_unit


def version(at_s):
    return int(at_s / 0.000256) << ARENA_BITS | 1


def ns(at_s):
    return closed_ns(version(at_s))


def file(ino, name, at_s, origin=Origin.REPLACED, size=1 << 20):
    record = Record(ino, stat.S_IFREG, mtime_ns=ns(at_s), version=version(at_s), size=size)
    return File(name, replace(record, rdev=pack_origin(origin, record.version, 0)))


def offer(ino, at_s, replaced_s):
    times_ns = ns(at_s), ns(at_s), replaced_s and ns(replaced_s)
    return Offer(PreviousCopy(ino, version(at_s), 1 << 20, *times_ns))


def test_a_plan_leaves_the_files_of_one_save():
    rng = random.Random(1)
    for _ in range(1000):
        pause_s, is_known = rng.choice([5, 30, 3600]), rng.random() < 0.5
        delays_s = [rng.random() * 0.9 for _ in range(rng.randint(1, 4))]
        copied = [rng.randint(2, 5) for _ in delays_s]  # the last save of each file with a copy
        files, lost = [], {}
        for ino, (delay_s, save) in enumerate(zip(delays_s, copied, strict=True)):
            files.append(file(ino, f"part{ino}.npy", 5 * pause_s + delay_s))
            if save < 5:
                at_s = save * pause_s + delay_s
                lost[ino] = offer(ino, at_s, is_known and at_s + pause_s)
        (unit,) = find_units(files)
        assert plan_unit(unit, lost) == (lost if len({*copied}) == 1 else {})


def test_a_write_ahead_log_stays_only_with_its_database():
    """The database is written at 10, 20 and 30 s. Its log begins anew after each time."""
    files = [file(1, "a.db", 30, Origin.EDITED), file(2, "a.db-wal", 35, Origin.EDITED)]
    (unit,) = find_units(files)
    for database_s in (10, 20, 30):
        for log_s in (15, 25, 32, 35):
            lost = {1: offer(1, database_s, database_s + 10)} if database_s < 30 else {}
            lost |= {2: offer(2, log_s, 0)} if log_s < 35 else {}
            fits = database_s < log_s < database_s + 10
            assert plan_unit(unit, lost) == (lost if fits else lost | {2: None})
    assert plan_unit(unit, {1: None}) == {}


def test_files_beside_a_save_are_no_part_of_it():
    save = [file(1, "model.pt", 100), file(2, "step.json", 101, size=9)]
    others = [
        file(3, "results.h5", 100, Origin.EDITED),
        file(4, "status.json", 110, size=9),
        file(5, "sample.npy", 100, Origin.NEW),
        file(6, "metrics.csv", 100),
    ]
    units = [unit.files for unit in find_units(save + others)]
    assert sorted(units) == sorted([save, *([each] for each in others)])


def test_a_version_of_an_earlier_release_has_no_origin():
    record = file(1, "a.db", 1, Origin.EDITED).record
    assert record.origin == Origin.EDITED
    assert replace(record, version=version(2) + 1).origin == Origin.NEW


def test_arrays_that_are_changed_in_place_form_a_save_and_tables_do_not():
    for suffix, count in {".pt": 1, ".npy": 1, ".h5": 2, ".db": 2}.items():
        files = [file(ino, f"{ino}{suffix}", 100, Origin.EDITED) for ino in (1, 2)]
        assert len(find_units(files)) == count


def test_a_late_file_joins_a_save_by_its_process_its_role_or_its_start():
    def written(name, process, began_s, closed_s):
        write = Write((1, process), Kind.FILE, name, ns(began_s), ns(closed_s))
        return file(closed_s, name, closed_s)._replace(write=write)

    for name, process, began_s, count in (
        ("loss.npy", 2, 119, 2),
        ("loss.npy", 1, 119, 1),
        ("part_1.npy", 2, 119, 1),
        ("loss.npy", 2, 99, 1),
    ):
        files = [written("part_0.npy", 1, 99, 100), written(name, process, began_s, 120)]
        assert len(find_units(files)) == count
