"""Checks whether a checkpoint file is complete, and which other files it refers to, with a few short reads.

Invariants:
- No code from a file runs: pickles are parsed as opcodes, never unpickled.
- Truncated files and interrupted saves are detected in the formats below. Other files are not examined.
- A file that its library loads has no problem. The first bytes decide the format, and a variant that a check does not
  know passes it.
- Memory and time are bounded, whatever a file contains: JSON is validated without building its values.

Checks by format:
- torch.save (`.pt`, `.pth`, `.ckpt`, `.bin`): the zip directory lists every tensor that `data.pkl` refers to. Files
  from before torch 1.6 are long enough for their tensors.
- safetensors, HDF5 (`.h5`), numpy.save: the size of the file matches its header.
- `.metadata` of torch.distributed.checkpoint: the pickle is complete, and the files that it refers to exist. `.distcp`:
  the file ends like a tensor written by torch.save.
- `.json`: the file parses, and the files in the `weight_map` of a Hugging Face index exist.
- Other zip archives (`.npz`, `.keras`): the zip directory is complete. Other pickles: the last opcode is STOP; up to
  1 MiB, all opcodes are parsed.
"""

import codecs
import contextlib
import io
import math
import pickletools
import posixpath
import re
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import msgspec

Read = Callable[[int, int], bytes]

MAX_DCP_BYTES = 1 << 30  # of .metadata, which is read in pieces
PIECE_BYTES = 4 << 20
AHEAD_BYTES, WHOLE_BYTES = 64 << 10, 256 << 10
MAX_INDEX_BYTES = 32 << 20  # of an index, header or zip directory
MAX_NAMES = 200_000  # files that one index refers to
MAX_OPCODES, MAX_MEMO = 2_000_000, 300_000  # of one pickle
MAX_JSON_BYTES = 16 << 20
MAX_PICKLE_BYTES = 1 << 20  # larger pickles contain arrays: only their last opcode is read
TORCH_SUFFIXES = (".pt", ".pth", ".pth.tar")
_OTHER_SUFFIXES = ".distcp .safetensors .json .h5 .hdf5 .keras .ckpt .bin .pkl .pickle .npz"
SUFFIXES = (*TORCH_SUFFIXES, *_OTHER_SUFFIXES.split())
ZIP_MAGIC, ZIP_END, HDF5_MAGIC = b"PK\x03\x04", b"PK\x05\x06", b"\x89HDF\r\n\x1a\n"
NUMPY_MAGIC, MAX_ARRAYS = b"\x93NUMPY", 64
OLD_TORCH_MAGIC = b"\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19."  # a pickled number, after protocol and frame
START_BYTES = 24
ZIP_TAIL_BYTES = 22 + (1 << 16)  # end record with the longest possible comment
PROTO, FRAME, STOP = b"\x80", b"\x95", b"."  # opcodes of pickles
_DCP_FILE = re.compile(rb"__\d{1,9}_\d{1,9}\.distcp")
_MAX_NAME_BYTES = 255
_SAFETENSORS_START = re.compile(rb'.{4}\0{4}\{"[ -~]{8}', re.DOTALL)
_PICKLE_START = re.compile(rb"\x80[\2-\5]")
_PICKLED_OBJECT = re.compile(rb"\x80[\2-\5](?:\x95|[]}]q|c[_a-z]{2}|.?\Z)")
# gzip, bzip2, xz, zstd, lz4, zlib, and torch.save with pickle_protocol=1
_FOREIGN_START = re.compile(
    rb"\x1f\x8b\x08|BZh|\xfd7zXZ|\(\xb5/\xfd|\x04\x22M\x18|x[\x01^\x9c\xda]|L1195470371"
)
# torch.save writes these records also if pickling fails
_TORCH_BOOKKEEPING = re.compile(rb"[^/]*/(?:version|byteorder|\.\w+|\.data/[a-z_]+)")
_MAP_ITEM = re.compile(rb'"(?:[^"\\]++|\\.)*+"(?:\s*+:\s*+("(?:[^"\\]++|\\.)*+"))?')
_JSON_START = re.compile(rb'[\[\s]*\{\s*"')
_TENSOR_END = re.compile(rb'"data_offsets"\s*:\s*\[\s*\d+\s*,\s*(\d{1,20})')
_ARRAY_HEADER = re.compile(
    rb"\{'descr': '[<>|][biufc](\d{1,2})', 'fortran_order': \w+, 'shape': \(([\d, ]{0,256})\)"
)
# by version: the size of an address, the flags of a writer, and the end of the file
_HDF5_SUPERBLOCKS = {0: "<13xB6xB19xQ", 1: "<13xB6xB23xQ", 2: "<9xBxB16xQ", 3: "<9xBxB16xQ"}
_ELEMENT_BYTES = {
    **dict.fromkeys(("Double", "Long", "ComplexFloat"), 8),
    **dict.fromkeys(("Float", "Int", "QInt32"), 4),
    **dict.fromkeys(("Half", "BFloat16", "Short"), 2),
    "ComplexDouble": 16,
}
DCP, DCP_SHARD, SAFETENSORS, INDEX, JSON = "DCP", "DCP shard", "safetensors", "index", "JSON"
TORCH, OLD_TORCH, ZIP, PICKLE, HDF5 = "torch zip", "old torch file", "zip", "pickle", "HDF5"
NUMPY = "numpy array"


class Format(NamedTuple):
    """Result of examining a file. *problem* says why it is incomplete, or is "".

    *names* are files that must exist in the same directory and not be empty. *is_checked*: the check knows this
    variant, and has reached its end.
    """

    kind: str
    names: tuple[str, ...] = ()
    problem: str = ""
    is_checked: bool = True


class _Damaged(Exception):
    """The file is incomplete or damaged, for the reason in the text."""


class _TooLarge(Exception):
    """The rest of the check would exceed a limit. That is no sign of damage."""


class _Unknown(Exception):
    """The file is a variant that the check does not know. That is no sign of damage."""


class _ShardIndex(msgspec.Struct):
    weight_map: msgspec.Raw = msgspec.Raw(b"")


def has_format(path: str) -> bool:
    """Returns whether a file with this path should be examined."""
    return is_dcp_metadata(posixpath.basename(path)) or path.endswith(SUFFIXES)


def is_dcp_metadata(name: str) -> bool:
    """Returns whether DCP gives this name to the index of a save or, without collectives, of one rank."""
    return re.fullmatch(r"(?:__\d+)?\.metadata", name) is not None


def cached_reader(size: int, read: Read) -> Read:
    """Wraps *read* in a cache that reads at least `AHEAD_BYTES`: most files then need one read at each end."""
    pieces: dict[int, bytes] = {}

    def cached(offset: int, length: int) -> bytes:
        length = min(length, size - offset)
        if length <= 0:
            return b""
        for start, piece in pieces.items():
            if start <= offset and offset + length <= start + len(piece):
                return piece[offset - start : offset - start + length]
        start, count = offset, max(length, min(AHEAD_BYTES, size - offset))
        if size <= WHOLE_BYTES:
            start, count = 0, size
        pieces[start] = piece = read(start, count)
        return piece[offset - start : offset - start + length]

    return cached


def examine(name: str, size: int, read: Read) -> Format | None:
    """Examines a file of *size* bytes through *read(offset, length)*. Returns None for unknown formats."""
    if size == 0:
        return Format("checkpoint file", problem="it is empty") if has_format(name) else None
    start = read(0, START_BYTES)
    kind = _kind_by_contents(name, start) or _kind_by_name(name, start, size, read)
    return _check(kind, size, read) if kind else None


def _check(kind: str, size: int, read: Read) -> Format:
    try:
        return Format(kind, tuple(_CHECKS[kind](size, read) or ()))
    except _Unknown:
        return Format(kind, is_checked=False)
    except _TooLarge:
        if kind not in (DCP, INDEX):
            return Format(kind, is_checked=False)
        limit_mib = (MAX_DCP_BYTES if kind == DCP else MAX_INDEX_BYTES) >> 20
        limits = f"{limit_mib} MiB and {MAX_NAMES} files"
        return Format(
            kind, problem=f"it is too large to check: the limits of an index are {limits}"
        )
    except _Damaged as error:
        return Format(kind, problem=str(error))
    except (struct.error, LookupError, TypeError, ValueError, AttributeError) as error:
        return Format(kind, problem=f"it is damaged: {type(error).__name__} {error}")


def _kind_by_contents(name: str, start: bytes) -> str:
    """Returns the format that the first bytes of a file show, or "". The name only chooses among its variants."""
    if name.endswith(".distcp"):
        return DCP_SHARD if start.startswith(ZIP_MAGIC) else ""
    # first, because the length of its header can look like the start of a pickle
    if _SAFETENSORS_START.match(start) or (
        name.endswith(".safetensors") and start[4:9] == b"\0\0\0\0{"
    ):
        return SAFETENSORS
    if start.startswith(ZIP_MAGIC):
        return TORCH if name.endswith((*TORCH_SUFFIXES, ".ckpt", ".bin")) else ZIP
    if start.startswith(HDF5_MAGIC):
        return HDF5
    if start.startswith(NUMPY_MAGIC):
        return NUMPY
    if start[:1] == PROTO and OLD_TORCH_MAGIC in start:
        return OLD_TORCH
    # raw tensors and tokens can begin with the same two bytes as a pickle
    if (_PICKLED_OBJECT if name.endswith(".bin") else _PICKLE_START).match(start):
        return DCP if is_dcp_metadata(name) else PICKLE
    return ""


def _kind_by_name(name: str, start: bytes, size: int, read: Read) -> str:
    """Returns the format that the name of a file promises; "" if it promises none, or the file has another."""
    if _FOREIGN_START.match(start) or start.startswith(codecs.BOM_UTF16):
        return ""
    if name.endswith(".json"):
        return INDEX if name.endswith(".index.json") else JSON
    if is_dcp_metadata(name):
        return JSON if _JSON_START.match(start) else DCP
    if name.endswith(".safetensors"):
        return SAFETENSORS
    if name.endswith(".distcp"):
        return DCP_SHARD if ZIP_MAGIC.startswith(start) else ""
    if name.endswith(TORCH_SUFFIXES):
        is_tar = size > 512 and re.fullmatch(rb"[ -~]+\0+", start) and read(257, 5) == b"ustar"
        return "" if is_tar else TORCH
    if not has_format(name):
        return ""
    is_cut_in_magic = len(start) < 4 or HDF5_MAGIC.startswith(start)
    is_unwritten = not any(start) and not any(read(0, min(size, ZIP_TAIL_BYTES)))
    return TORCH if is_cut_in_magic or is_unwritten else ""


def is_torn(name: str, size: int, read: Read) -> str:
    """Returns why a checkpoint file is empty, or begins like a known format and is cut off; otherwise "".

    Unlike `examine`, it accepts unknown contents under any name, and empty markers such as `DONE`.
    """
    name = posixpath.basename(name)
    if not size:
        return "it is empty" if has_format(name) else ""
    start = read(0, START_BYTES)
    kind = _kind_by_contents(name, start)
    if name.endswith(".json") and _JSON_START.match(start):
        kind = JSON
    elif kind in (PICKLE, DCP):
        # raw tensors can begin with the two bytes of a pickle, but hardly with a frame of a plausible length
        is_framed = start[2:3] == FRAME and (has_format(name) or not any(start[7:11]))
        if not (is_framed or name.endswith((".pkl", ".metadata"))) or read(size - 1, 1) == STOP:
            return ""
    return _check(kind, size, read).problem if kind else ""


# pickles


class _Tensor(NamedTuple):
    """The reference that torch.save puts into a pickle in place of a tensor's data."""

    kind: str
    key: str
    device: str
    elements: int


def _tensors(file: io.BytesIO) -> list[_Tensor]:
    """Reads the next pickle in *file* and returns its tensor references. Raises _Damaged, _Unknown."""
    found: list[_Tensor] = []
    values: deque[Any] = deque(maxlen=4)  # the last ones that the pickle pushed on its stack
    memo: dict[Any, Any] = {}
    try:
        for count, (opcode, argument, _) in enumerate(pickletools.genops(file)):
            if count > MAX_OPCODES or len(memo) + len(found) > MAX_MEMO:
                raise _TooLarge
            if opcode.name == "BINPERSID":
                # other references, as to the source of a module, do not end with a number
                if [type(value) for value in values] == [str, str, str, int]:
                    found.append(_Tensor(*values))
            elif opcode.name in ("BINPUT", "LONG_BINPUT", "MEMOIZE"):
                memo[len(memo) if argument is None else argument] = values[-1] if values else None
            elif opcode.name in ("BINGET", "LONG_BINGET"):
                values.append(memo.get(argument))
            elif argument is not None:
                values.append(argument)
    except _TooLarge:
        raise
    except Exception as error:  # a damaged pickle can raise anything
        if file.read(1):
            raise _Unknown from error  # it is not the end of the file that has stopped the parser
        raise _Damaged(f"its pickle is incomplete: {error}") from error
    return found


def _pickle(size: int, read: Read) -> None:
    has_stop, is_small = read(size - 1, 1) == STOP, size <= MAX_PICKLE_BYTES
    if has_stop and not is_small:
        raise _TooLarge
    data = read(0, size if is_small else 1 << 16)
    if data[2:3] == FRAME and 11 + int.from_bytes(data[3:11], "little") > size:
        raise _Damaged("its pickle is incomplete: its first frame is truncated")
    if b"joblib" not in data:  # it puts arrays between the opcodes
        file = io.BytesIO(data)
        with contextlib.suppress(_Unknown):
            while data.startswith(PROTO, file.tell()):
                _tensors(file)
            if has_stop and file.tell() == size:
                return
            has_stop = True  # pickle.load ignores the data that follows, such as a checksum
    if not has_stop:
        raise _Damaged("its pickle is incomplete: it does not end with STOP")
    raise _Unknown


def _dcp(size: int, read: Read) -> Iterable[str]:
    # Check only the frames and the last opcode: parsing all opcodes takes many seconds for a large model.
    if read(0, 1) != PROTO or read(size - 1, 1) != STOP:
        raise _Damaged("its pickle is incomplete")
    if size > MAX_DCP_BYTES:
        raise _TooLarge
    return _distinct(_dcp_names(size, read))


def _dcp_names(size: int, read: Read) -> Iterator[str]:
    frame = 2  # after the protocol number
    for boundary in range(0, size, PIECE_BYTES):
        start = max(0, boundary - 2 * _MAX_NAME_BYTES)  # a name may cross the boundary
        end = min(size, boundary + PIECE_BYTES)
        piece = read(start, min(size, end + 9) - start)
        while start <= frame < end and piece.startswith(FRAME, at := frame - start):
            frame += 9 + int.from_bytes(piece[at + 1 : at + 9], "little")
        yield from filter(None, map(_whole_name, _DCP_FILE.finditer(piece)))
    if frame > size:
        raise _Damaged("its pickle is incomplete")


def _whole_name(match: re.Match[bytes]) -> str:
    """Returns the pickled string that ends with *match*, as Megatron's optimizer__0_0.distcp does; "" if none does."""
    data, end = match.string, match.end()
    for length in range(len(match[0]), min(end, _MAX_NAME_BYTES) + 1):
        if data.endswith((b"\x8c%c" % length, b"X%c\0\0\0" % length), 0, end - length):
            return data[end - length : end].decode(errors="surrogateescape")
    return ""


def _distinct(names: Iterable[str]) -> Iterable[str]:
    distinct: dict[str, None] = {}
    for name in names:
        distinct[name] = None
        if len(distinct) > MAX_NAMES:
            raise _TooLarge
    return distinct


def _dcp_shard(size: int, read: Read) -> None:
    """Checks a shard, which is a sequence of tensors, each written by torch.save."""
    if read(max(0, size - 22), 4) == ZIP_END:
        return
    tail_at = max(0, size - ZIP_TAIL_BYTES)
    _, end, rest = read(tail_at, size - tail_at).rpartition(ZIP_END)
    if end and not ZIP_MAGIC.startswith(rest[18:22]):
        raise _Unknown  # padding, or the bytes of another serialiser, follow the last tensor
    raise _Damaged("it is truncated: it does not end with a complete tensor")


def _old_torch(size: int, read: Read) -> None:
    """Checks a file with five pickles (magic number, version, system, object, tensor keys) followed by the tensors."""
    length = 1 << 16
    while True:
        file = io.BytesIO(read(0, min(length, size)))
        try:
            pickles = [_tensors(file) for _ in range(5)]
            break
        except _Damaged:  # perhaps the pickles are longer
            if length >= size:
                raise
            if length >= MAX_INDEX_BYTES:
                raise _TooLarge from None
            length *= 8
    end = file.tell()
    for tensor in {tensor.key: tensor for tensor in pickles[3]}.values():
        element = tensor.kind.rpartition(" ")[2].removesuffix("Storage")
        end += 8 + tensor.elements * _ELEMENT_BYTES.get(element, 1)
    if end > size:
        raise _Damaged(f"its tensors end at {end}, but the file has {size} bytes")


# archives


def _torch(size: int, read: Read) -> None:
    if read(0, 4) != ZIP_MAGIC:
        raise _Damaged("it does not start like a file of torch.save")
    _zip(size, read)


def _zip(size: int, read: Read) -> None:
    records = _records(size, read)
    if records and all(map(_TORCH_BOOKKEEPING.fullmatch, records)):
        raise _Damaged("it has no data.pkl: torch.save did not finish")
    _check_tensors(records, read)


def _check_tensors(records: dict[bytes, tuple[int, int]], read: Read) -> None:
    """Checks that no tensor is missing: an exception in torch.save (Ctrl-C) leaves a valid archive without the rest."""
    pickled = next((name for name in records if name.partition(b"/")[2] == b"data.pkl"), None)
    if pickled is None or 0xFFFFFFFF in records[pickled]:
        return  # numpy.savez, torch.export, torch.package; or TorchScript beyond 4 GiB
    prefix = pickled.removesuffix(b"data.pkl") + b"data/"
    # tensors are numbered from 0 and written in order
    missing = str(sum(name.startswith(prefix) for name in records))
    at, length = records[pickled]
    compression, name_bytes, extra_bytes = struct.unpack("<8xH16xHH", read(at, 30))
    if compression:
        return  # another program has packed it
    data = _read_index(at + 30 + name_bytes + extra_bytes, length, read)
    # Parse the pickle, which takes long, only if the number occurs anywhere in its bytes.
    if missing.encode() in data and any(t.key == missing for t in _tensors(io.BytesIO(data))):
        raise _Damaged(f"torch.save was interrupted: it has no data/{missing}")


def _records(size: int, read: Read) -> dict[bytes, tuple[int, int]]:
    """Returns the offset and length of each record of a zip archive by name. zipfile takes ten times as long."""
    tail_at = max(0, size - ZIP_TAIL_BYTES)
    tail = read(tail_at, size - tail_at)
    end = tail.rfind(ZIP_END)
    if end < 0 or len(tail) < end + 22:
        raise _Damaged("it is truncated: the zip directory at the end is missing")
    length, start = struct.unpack_from("<II", tail, end + 12)
    at = tail_at + end
    if end >= 76 and tail.startswith(b"PK\6\7", end - 20):
        at -= 76  # the end record of zip64, and its locator
        length, start = struct.unpack_from("<QQ", tail, end - 36)
    if start + length < at and len(tail) == end + 22:
        raise _Unknown  # several archives in a row
    if start + length != at:
        raise _Damaged(f"its zip directory ends at {start + length} instead of {at}")
    directory = tail[start - tail_at :] if start >= tail_at else _read_index(start, length, read)
    records = {}
    at = 0
    while directory[at : at + 4] == b"PK\1\2" and at + 46 <= length:
        stored, name, extra, comment, offset = struct.unpack_from("<20xI4xHHH8xI", directory, at)
        records[directory[at + 46 : at + 46 + name]] = offset, stored
        at += 46 + name + extra + comment
        if len(records) > MAX_NAMES:
            raise _TooLarge
    if at != length:
        raise _Damaged("its zip directory is damaged")
    return records


# files with a length in their header


def _safetensors(size: int, read: Read) -> None:
    if size < 8:
        raise _Damaged(f"it has {size} bytes, too few for a header")
    length = int.from_bytes(read(0, 8), "little")
    if length > size - 8:
        raise _Damaged(f"its header should have {length} bytes, but the file has {size}")
    header = _read_index(8, length, read)
    _validate_json(header, "its header")
    if not header.lstrip().startswith(b"{"):
        raise _Damaged("it is damaged: its header is no JSON object")
    ends = (int(match[1]) for match in _TENSOR_END.finditer(header))
    wanted = 8 + length + max(ends, default=0)
    if wanted != size:
        raise _Damaged(f"its tensors end at {wanted}, but the file has {size} bytes")


def _hdf5(size: int, read: Read) -> None:
    header = read(0, 80).ljust(80, b"\0")
    if header[8] not in _HDF5_SUPERBLOCKS:
        raise _Unknown
    address_bytes, is_open, end = struct.unpack_from(_HDF5_SUPERBLOCKS[header[8]], header)
    # a driver can spread the data over several files, whose total size is then in the header
    has_driver = size > 104 and read(104, 4) == b"NCSA"
    if size >= len(header) and (address_bytes != 8 or has_driver):
        raise _Unknown
    if size < max(end, len(header)) or (is_open and size > end):
        raise _Damaged(f"its header says {end} bytes, but the file has {size}: it was not closed")


def _numpy(size: int, read: Read) -> None:
    """Checks arrays of numbers. A job may save several into one file."""
    end = 0
    for _ in range(MAX_ARRAYS):
        start = read(end, min(512, size - end))
        header = _ARRAY_HEADER.match(start, 10)
        if header is None or not start.startswith(NUMPY_MAGIC + b"\1"):
            raise _Unknown
        elements = math.prod(map(int, re.findall(rb"\d+", header[2])))
        end += 10 + int.from_bytes(start[8:10], "little") + elements * int(header[1])
        if end > size:
            raise _Damaged(f"its array ends at {end}, but the file has {size} bytes")
        if end == size:
            break
    raise _Unknown  # more arrays might follow


# JSON


def _json(size: int, read: Read) -> None:
    """Checks that a file is not cut off. It may have several documents, as logs of metrics do, or comments."""
    if size > MAX_JSON_BYTES:
        raise _TooLarge
    data = _standard_json(read(0, size))
    try:
        _validate_json(data, "it")
    except _Damaged as error:
        is_closed = data.rstrip().endswith((b"}", b"]")) and b"\0" not in data
        if "truncated" in str(error) or not is_closed:
            raise
        raise _Unknown from error


def _index(size: int, read: Read) -> Iterable[str]:
    data = _read_index(0, size, read).removeprefix(codecs.BOM_UTF8)
    _validate_json(_standard_json(data), "it")
    try:
        weights = memoryview(msgspec.json.decode(data, type=_ShardIndex).weight_map)
    except msgspec.DecodeError:
        return ()  # an index of something else
    values = (match[1] for match in _MAP_ITEM.finditer(weights) if match[1])
    return _distinct(map(msgspec.json.decode, values))


def _standard_json(data: bytes) -> bytes:
    """Removes the extensions that Python's json accepts. A diverged run has NaN in its trainer_state.json."""
    data = data.replace(rb"\ud", rb"\u0")  # a lone surrogate, as in a file name that is not UTF-8
    return data.removeprefix(codecs.BOM_UTF8).replace(b"NaN", b"0").replace(b"Infinity", b"0")


def _validate_json(data: bytes, subject: str) -> None:
    try:
        msgspec.json.decode(data, type=msgspec.Raw)
    except (msgspec.DecodeError, RecursionError) as error:
        raise _Damaged(f"{subject} is damaged: {error}") from error


def _read_index(offset: int, length: int, read: Read) -> bytes:
    if length > MAX_INDEX_BYTES:
        raise _TooLarge
    return read(offset, length)


_CHECKS: dict[str, Callable[[int, Read], Iterable[str] | None]] = {
    DCP: _dcp,
    DCP_SHARD: _dcp_shard,
    SAFETENSORS: _safetensors,
    INDEX: _index,
    JSON: _json,
    TORCH: _torch,
    OLD_TORCH: _old_torch,
    ZIP: _zip,
    PICKLE: _pickle,
    HDF5: _hdf5,
    NUMPY: _numpy,
}
