"""Records of checkpoints pass between this code and release 7e34fd0, in both directions.

The code of that release has written the files in `records/7e34fd0`. Never write them again.
"""

import zlib
from pathlib import Path
from typing import Literal

import msgspec
import pytest

from fs.checkpoints import records
from fs.checkpoints.records import SavedFile, TierRecord, replace
from fs.storage import manifests
from fs.storage.manifests import ListedFile
from tests.support.nodes.memory_store import MemoryStore

STORED = Path(__file__).parent / "records/7e34fd0"

WEIGHTS = SavedFile("run/step_1/w.pt", 11, 2, 70_000, 1000, 0o100640, 7, 8)
POINTER = SavedFile("run/latest", 12, 3, 6, 1001, 0o100644, 7, 8, b"step_1")
DIRECTORY = SavedFile("run/", 10, 0, 0, 0, 0o40700, 7, 8)
SAVE = records.WholeSave("step_1", 1000, (WEIGHTS,), (POINTER,), (DIRECTORY,), (WEIGHTS.key,))
HABIT = records.Habit(("w.pt",), 5, deletes_first=True)


def series_with(save: records.WholeSave) -> records.SeriesRecord:
    return records.SeriesRecord(
        name="run/step_#",
        is_fixed=False,
        homes=("run/",),
        ram=TierRecord(safe=save),
        store=TierRecord(target=save),
        pause_ns=60,
        accepted_ns=2000,
        restoration=records.Restoration(save, ((WEIGHTS, 13),), (DIRECTORY,), "folder/", "a loss"),
    )


REPORT = 3000, "run/step_#", "a loss", "run/step_1", ("run/step_2",), "folder/", 1000
NOTES = records.KeeperNotes(
    rotated=["snap#"],
    rewritten=["last_#"],
    joined={"a#": "b#"},
    recoveries=3,
    reports=[records.RecoveryReport(*REPORT)],
    warnings=[("run", "a warning")],
)
MANIFEST = manifests.Manifest(
    format=1,
    series="run/step_#",
    is_fixed=False,
    homes=("run/",),
    rotated=("snap#",),
    rewritten=("last_#",),
    joined=("a#",),
    label="step_1",
    saved_ns=1000,
    pause_ns=60,
    accepted_ns=2000,
    files=(ListedFile.of(WEIGHTS),),
    pointers=(ListedFile.of(POINTER),),
    directories=(ListedFile.of(DIRECTORY),),
    carried=(WEIGHTS.key,),
)
RETENTION = manifests.RetentionRecord(1, (manifests.RetainingRules((("run", "", "all"),), 4000),))


@pytest.mark.parametrize(
    ("name", "record"), [("series.bin", series_with(SAVE)), ("notes.bin", NOTES)]
)
def test_records_of_the_release_open_whole(name, record):
    assert records.unpack(type(record), (STORED / name).read_bytes()) == record


@pytest.mark.parametrize(
    ("name", "record"), [("manifest.json", MANIFEST), ("retention.json", RETENTION)]
)
def test_manifests_of_the_release_open_whole(name, record):
    store = MemoryStore()
    store.put(name, (STORED / name).read_bytes(), {})
    assert manifests.read_record(store, name, type(record)) == record


# the structs of the release


def shape(name, /, *, array_like=False, **fields):
    """Returns a struct. A field is a type, or a type and its default."""
    rows = [
        (key, *each) if isinstance(each, tuple) else (key, each) for key, each in fields.items()
    ]
    return msgspec.defstruct(name, rows, array_like=array_like)


Texts = tuple[str, ...]
OldFile = shape(
    "OldFile", array_like=True, key=str, ino=int, version=int, size=int, mtime_ns=int, mode=int,
    uid=(int, 0), gid=(int, 0), text=(bytes | None, None),
)  # fmt: skip
OldFiles = tuple[OldFile, ...]
OldSave = shape(
    "OldSave", array_like=True, label=str, saved_ns=int, files=OldFiles, pointers=(OldFiles, ()),
    directories=(OldFiles, ()), carried=(Texts, ()),
)  # fmt: skip
OldTier = shape(
    "OldTier", array_like=True, safe=(OldSave | None, None), target=(OldSave | None, None)
)
OldRestoration = shape(
    "OldRestoration", array_like=True, back=OldSave, restored=tuple[tuple[OldFile, int], ...],
    aside=OldFiles, folder=(str, ""), cause=(str, ""),
)  # fmt: skip
OldSeries = shape(
    "OldSeries", name=str, is_fixed=bool, homes=Texts, ram=OldTier, store=OldTier, pause_ns=int,
    accepted_ns=int, restoration=OldRestoration | None,
)  # fmt: skip
OldReport = shape(
    "OldReport", at_ns=int, series=str, cause=str, path=str, paths=Texts, folder=str, saved_ns=int
)
OldNotes = shape(
    "OldNotes", rotated=list[str], rewritten=list[str], joined=dict[str, str], recoveries=int,
    reports=list[OldReport], warnings=list[tuple[str, str]],
)  # fmt: skip
OldListed = shape(
    "OldListed", path=str, size=int, generation=int, mtime_ns=int, mode=int, uid=int, gid=int,
    spare=(str, ""), text=(bytes | None, None),
)  # fmt: skip
OldListing = tuple[OldListed, ...]
OldManifest = shape(
    "OldManifest", format=Literal[1], series=str, is_fixed=bool, homes=Texts, rotated=Texts,
    rewritten=Texts, joined=Texts, label=str, saved_ns=int, pause_ns=int, accepted_ns=int,
    files=OldListing, pointers=OldListing, directories=OldListing, carried=Texts,
)  # fmt: skip
ADDED = {"outlived_ns": 9, "parts": ("run/critic/*",), "whole_ns": 8}
IN_STEP = (("run/disc/step_#", 30),)
OldRules = shape("OldRules", rules=tuple[tuple[str, str, str], ...], until_ns=(int, 0))
OldRetention = shape("OldRetention", format=Literal[1], periods=tuple[OldRules, ...])


@pytest.mark.parametrize(
    ("name", "kind", "record"),
    [
        ("series.bin", OldSeries, replace(series_with(replace(SAVE, habit=HABIT)), **ADDED)),
        ("notes.bin", OldNotes, NOTES),
    ],
)
def test_the_release_opens_records_of_today(name, kind, record):
    def unpack(data):
        assert data[0] == 1
        return msgspec.msgpack.decode(zlib.decompress(data[1:]), type=kind)

    assert unpack(records.pack(record)) == unpack((STORED / name).read_bytes())


@pytest.mark.parametrize(
    ("name", "kind", "record"),
    [
        ("manifest.json", OldManifest, replace(MANIFEST, habit=HABIT, begun_ns=7, **ADDED)),
        ("manifest.json", OldManifest, replace(MANIFEST, in_step=IN_STEP)),
        ("retention.json", OldRetention, RETENTION),
    ],
)
def test_the_release_opens_manifests_of_today(name, kind, record):
    store, decoder = MemoryStore(), msgspec.json.Decoder(kind)
    manifests.write_record(store, name, record)
    written, _ = store.read(name, records.MAX_RECORD_BYTES)
    assert decoder.decode(written) == decoder.decode((STORED / name).read_bytes())


def test_a_manifest_of_the_release_names_no_series_in_step():
    stored, store = (STORED / "manifest.json").read_bytes(), MemoryStore()
    old = msgspec.json.decode(stored, type=manifests.Manifest)
    assert b"in_step" not in stored and old.in_step == ()
    manifests.write_record(store, "manifest.json", replace(old, in_step=IN_STEP))
    assert manifests.read_record(store, "manifest.json", manifests.Manifest).in_step == IN_STEP
