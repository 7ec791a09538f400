"""The records that release 7d7467c has left in etcd keep their meaning."""

import msgspec

from fs.writers.journal import decode_row
from fs.writers.writes import Kind, Write, Writer
from replicator.cluster import schema
from replicator.cluster.names.model import records
from replicator.cluster.names.model.version_origins import Origin
from tests.upgrade.site import PART_BYTES, read_recording


def stored(head: bytes) -> dict[bytes, bytes]:
    keys = read_recording("7d7467c", "job")["etcd"]
    return {key: value for key, value in keys.items() if key.startswith(head)}


def test_journal_of_writers_opens_whole():
    rows = []
    for key, value in stored(b"journal/00002/").items():
        _, _, row = decode_row(key.decode().split("/", 2)[2], value)
        fields = msgspec.msgpack.decode(value)
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(row))[: len(fields)] == fields
        rows.append(row)
    first, second = (row for row in rows if isinstance(row, Write) and row.key == "job/last.pt")
    assert (first.kind, first.size, first.replaced_ns) == (Kind.FILE, 80_001, None)
    assert (second.size, second.is_open, second.given_ns) == (80_002, False, 10**18 + 80_002)
    (job,) = (row for row in rows if isinstance(row, Writer) and row.id == first.writer)
    assert (job.name, job.status) == ("python", 0)
    assert job.born_ns < first.began_ns < second.ended_ns < job.ended_ns


def test_versions_keep_their_origins():
    expected = {b"model.pt": Origin.NEW, b"last.pt": Origin.REPLACED, b"table": Origin.EDITED}
    head = records.names_head(1).partition(b"/")[0] + b"/"
    origins = {
        records.place_of(key)[1]: records.decode(key, value).origin
        for key, value in stored(head).items()
    }
    assert {name: origins[name] for name in expected} == expected


def test_shared_upload_opens_whole():
    ((key, value),) = stored(schema.UPLOADS).items()
    upload = schema.decode(schema.UploadRecord, key, value)
    assert (upload.key, upload.part_bytes) == ("export/weights", PART_BYTES)
    assert upload.attributes == (0o100644, 0, 0, 10**18 + (10 << 20) + 3)
    assert upload.upload_id and upload.whole
