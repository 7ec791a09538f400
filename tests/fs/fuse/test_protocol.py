"""Tests the raw messages between the kernel and libfuse, byte by byte."""

import struct

import pytest

from fs.fuse import protocol


def init_request(flags: int, flags2: int, size: int = 104) -> bytes:
    request = bytearray(104)
    protocol.REQUEST_HEADER.pack_into(request, 0, size, protocol.INIT, 2, 0)
    struct.pack_into("<IIIII", request, 40, 7, 45, 1 << 17, flags, flags2)
    return bytes(request[:size])


def init_reply() -> bytearray:
    reply = bytearray(80)
    protocol.REPLY_HEADER.pack_into(reply, 0, 80, 0, 2)
    # as libfuse 3.14 writes it: requests AUTO_INVAL_DATA, WRITEBACK_CACHE and small writes
    struct.pack_into(
        "<IIIIHHIIHHII", reply, 16, 7, 38, 1 << 17, 0x11000, 12, 9, 4096, 1, 1, 0, 0, 0
    )
    return reply


@pytest.mark.parametrize(
    ("flags", "flags2", "size", "features"),
    [
        (1 << 30, 1 << 5 | 1 << 7, 104, (True, True)),
        (1 << 30, 1 << 7, 104, (False, True)),
        (0, 1 << 5, 104, (False, False)),  # without INIT_EXT the second word means nothing
        (1 << 30, 0, 56, (False, False)),  # a kernel before 7.36 sends a short INIT
    ],
)
def test_kernel_features_are_parsed(
    flags: int, flags2: int, size: int, features: tuple[bool, bool]
) -> None:
    assert protocol.parse_kernel_features(init_request(flags, flags2, size)) == features


@pytest.mark.parametrize("passthrough", [False, True])
@pytest.mark.parametrize("resend", [False, True])
def test_init_reply_enables_the_supported_features(passthrough: bool, resend: bool) -> None:
    reply = init_reply()
    protocol.patch_init_reply(reply, protocol.KernelFeatures(True, resend), passthrough=passthrough)
    fields = struct.unpack_from("<IIIIHHIIHHII", reply, 16)
    flags, flags2 = fields[3], fields[10]
    assert fields[6] == 1 << 20
    assert flags & (1 << 16 | 1 << 12) == 0, "passthrough and keep_cache exclude these"
    assert flags & 1 << 28, "the filesystem must clear suid bits"
    assert bool(flags & 1 << 30) == (passthrough or resend)
    assert bool(flags2 & 1 << 5) == passthrough
    assert bool(flags2 & 1 << 7) == resend
    assert fields[11] == (1 if passthrough else 0)
    assert len(reply) == 80


@pytest.mark.parametrize(("page_kib", "pages"), [(4, 256), (16, 64), (64, 16)])
def test_requests_are_limited_to_one_mib_with_any_page_size(monkeypatch, page_kib, pages):
    monkeypatch.setattr(protocol, "PAGESIZE", page_kib << 10)
    reply = init_reply()
    protocol.patch_init_reply(reply, protocol.KernelFeatures(True, True), passthrough=True)
    assert struct.unpack_from("<H", reply, 44)[0] == pages


@pytest.mark.parametrize(
    ("access", "backing_id", "flags"),
    [
        (0, 7, protocol.FOPEN_PASSTHROUGH | protocol.FOPEN_NOFLUSH),
        (1, 7, protocol.FOPEN_PASSTHROUGH),
        (2, 7, protocol.FOPEN_PASSTHROUGH),
        (0, 0, protocol.FOPEN_KEEP_CACHE | protocol.FOPEN_NOFLUSH),
        (1, 0, protocol.FOPEN_DIRECT_IO),
        (2, 0, protocol.FOPEN_KEEP_CACHE),
    ],
)
@pytest.mark.parametrize("opcode", [protocol.OPEN, protocol.CREATE])
def test_open_reply_gets_the_flags_of_the_access_mode(
    opcode: int, access: int, backing_id: int, flags: int
) -> None:
    before = 128 if opcode == protocol.CREATE else 0
    reply = bytearray(16 + before + 16)
    # the kernel answers EIO to passthrough with one of these flags
    wrong = protocol.FOPEN_KEEP_CACHE | protocol.FOPEN_NONSEEKABLE
    struct.pack_into("<QIi", reply, 16 + before, 1234, wrong, 0)
    parsed = protocol.parse_open_reply(opcode, reply)
    assert parsed.fh == 1234
    protocol.patch_open_reply(reply, parsed, access, backing_id)
    assert struct.unpack_from("<QIi", reply, 16 + before) == (1234, flags, backing_id)
    assert reply[: 16 + before] == bytes(16 + before)


def test_pid_field_gets_the_request_number() -> None:
    request = bytearray(64)
    protocol.number_request(request, 0x1234_5678_9ABC)
    assert struct.unpack_from("<I", request, 32)[0] == (0x1234_5678_9ABC >> 1) & 0x7FFFFFFF
    protocol.number_request(request, 0x1234_5678_9ABC | 1 << 63)
    again = struct.unpack_from("<I", request, 32)[0]
    assert again == (0x1234_5678_9ABC >> 1) & 0x7FFFFFFF | 1 << 31


def test_tmpfile_becomes_create_without_a_name() -> None:
    request = bytearray(40 + 16) + b"#123\0"
    protocol.REQUEST_HEADER.pack_into(request, 0, len(request), protocol.TMPFILE, 8, 5)
    struct.pack_into("<IIII", request, 40, 2, 0o600, 0o22, 0)
    made = protocol.tmpfile_as_create(request)
    assert protocol.REQUEST_HEADER.unpack_from(made) == (len(made), protocol.CREATE, 8, 5)
    assert struct.unpack_from("<IIII", made, 40) == (2, 0o600, 0o22, 0)
    assert made[56:] == b"/tmp\0"


def test_readdir_size_is_limited() -> None:
    request = bytearray(80)
    for asked, given in ((4096, 4096), (1 << 20, protocol.MAX_READDIR_BYTES)):
        struct.pack_into("<I", request, 56, asked)
        protocol.limit_readdir(request)
        assert struct.unpack_from("<I", request, 56)[0] == given


def test_entries_without_attributes_have_no_node_id() -> None:
    def entry(ino: int, version: int, name: bytes) -> bytes:
        attributes = struct.pack("<QQ112x", ino, version)
        dirent = struct.pack("<QQII", ino, 0, len(name), 8) + name
        return attributes + dirent + bytes(-len(dirent) % 8)

    names = [b"a", b"\xff" * 8, b"\xff" * 255]
    marked = [entry(5 + n, protocol.NAME_ONLY, name) for n, name in enumerate(names)]
    others = [entry(9 + n, 0, name) for n, name in enumerate(names)]
    reply = bytearray(protocol.reply(2, b"".join(marked + others)))
    protocol.omit_attributes(reply)
    wanted = [bytes(8) + each[8:] for each in marked] + others
    assert reply == protocol.reply(2, b"".join(wanted))


def test_replies_have_correct_headers() -> None:
    assert protocol.REPLY_HEADER.unpack(protocol.error_reply(9, 5)) == (16, -5, 9)
    assert protocol.REPLY_HEADER.unpack_from(protocol.reply(9, b"abc")) == (19, 0, 9)
    assert protocol.REPLY_HEADER.unpack(protocol.resend_notification()) == (16, 7, 0)
