"""The stored form of records, and the names of checkpoints that were set aside."""

import contextlib
import random

import pytest

from fs.checkpoints import aside, records
from fs.checkpoints.records import SeriesRecord, UnreadableRecord, pack, unpack


def random_record(rng, count=3):
    files = tuple(
        records.SavedFile(
            f"läuft 1/step_1000/__{rank}_0.distcp",
            *(rng.getrandbits(bits) for bits in (63, 63, 34, 61, 16)),
            text=rng.choice([None, b"", b"\xff\0"]),
        )
        for rank in range(count)
    )
    save = records.WholeSave("step_1000", rng.getrandbits(61), files, files[:1])
    plan = records.Restoration(save, ((files[0], 7),), files[1:])
    tier = records.TierRecord(save, rng.choice([None, save]))
    return SeriesRecord("läuft 1/step_#", False, ("läuft 1/",), tier, restoration=plan)


@pytest.mark.parametrize("seed", range(5))
def test_record_is_read_as_written_or_refused(seed):
    rng = random.Random(seed)
    record = random_record(rng)
    data = pack(record)
    assert unpack(SeriesRecord, data) == record
    for at in range(len(data)):
        flipped = data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
        for damaged in (data[:at], flipped):
            with contextlib.suppress(UnreadableRecord):
                assert unpack(SeriesRecord, damaged) == record


def test_newer_format_asks_for_an_upgrade():
    with pytest.raises(UnreadableRecord, match="upgrade this node"):
        unpack(SeriesRecord, b"\x02" + pack(SeriesRecord("run/*", True))[1:])


def test_record_of_another_kind_is_refused():
    with pytest.raises(UnreadableRecord, match="damaged"):
        unpack(SeriesRecord, pack(records.KeeperNotes()))


@pytest.mark.parametrize("kind", [aside.RECOVERY, aside.ROLLBACK])
def test_folder_keeps_its_time_and_the_original_keys(kind):
    for now_ns in random.Random(0).sample(range(10**18, 2 * 10**18), 100):
        folder = aside.folder_name(now_ns, kind)
        assert abs(aside.folder_time_ns(folder) - now_ns) < 2000
        assert aside.original_key(folder + "run/step_1/") == "run/step_1/"
        assert aside.original_key(folder) == folder


def test_names_of_users_are_not_taken_for_folders():
    assert aside.folder_time_ns(".ckptfs-aside/my-recovery/") == 0
    assert aside.folder_time_ns(aside.folder_name(10**18, "mine")) == 0
    assert aside.original_key(".ckptfs-aside2/a/b") == ".ckptfs-aside2/a/b"
