"""Object keys, and the file attributes stored as object metadata. Pure.

Invariants:
- The key is the path, so other programs find a file by its name.
- Each name has its own key. Bytes that are not UTF-8 become private-use characters (U+F780 to U+F7FF for 0x80 to 0xFF).
  If a name itself contains such a character, each of its UTF-8 bytes is written that way.
- Other programs write metadata too. Missing and invalid fields are ignored.
- The metadata of s3fs and geesefs tell only the type of an object and the target of a symlink. They give no owner and
  no permission, and nothing is a device.
- Metadata fit into the 2 KiB that S3 allows: they have at most `MAX_BLOCKS` digests of 16 bytes.
"""

import base64
import binascii
import contextlib
import stat
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

from fs.storage.checksums import DIGEST_BYTES, Digests
from fs.types import CHOSEN_MODE, Attr

PREFIX = "ckptfs-"
MAX_VERSION = 1 << 48  # only the versions that a cluster saves are larger
_PRIVATE = 0xF700
TARGET_IN_META_BYTES = 512  # longer symlink targets are only in the body
ALL_READERS = stat.S_IRGRP | stat.S_IROTH
S3FS_MODE = "mode"  # st_mode as a decimal number
GEESEFS_TARGET = "--symlink-target"  # percent-encoded; the object is empty

FILE, DIRECTORY, SYMLINK = "file", "directory", "symlink"
_KIND_MODES = {FILE: stat.S_IFREG, DIRECTORY: stat.S_IFDIR, SYMLINK: stat.S_IFLNK}


def key_part(name: bytes) -> str:
    """Converts one name of a path to a part of a key."""
    try:
        text = name.decode()
    except UnicodeDecodeError:
        text = name.decode(errors="surrogateescape")
    return text if text.isascii() else "".join(_escaped(character) for character in text)


def _escaped(character: str) -> str:
    code = ord(character)
    if 0xDC80 <= code <= 0xDCFF:  # surrogateescape
        return chr(_PRIVATE + (code & 0xFF))
    if _PRIVATE + 0x80 <= code <= _PRIVATE + 0xFF:
        return "".join(chr(_PRIVATE + byte) for byte in character.encode())
    return character


def name_of_part(part: str) -> bytes:
    """Converts a part of a key to the name of a file. The inverse of `key_part`."""
    pieces = []
    for character in part:
        code = ord(character)
        if _PRIVATE + 0x80 <= code <= _PRIVATE + 0xFF:
            pieces.append(bytes([code & 0xFF]))
        else:
            pieces.append(character.encode(errors="surrogatepass"))
    return b"".join(pieces)


def is_usable_part(part: str) -> bool:
    """Returns whether a part of a key can be the name of a file."""
    name = name_of_part(part)
    return name not in (b"", b".", b"..") and b"\0" not in name and len(name) <= 255


def key_bytes(key: str) -> int:
    """Returns the length of a key in UTF-8 bytes, which S3 limits."""
    return len(key.encode(errors="surrogatepass"))


class ObjectMeta(NamedTuple):
    """The file attributes in an object's metadata. None: missing or invalid. *is_chosen*: see CHOSEN_MODE."""

    kind: str | None = None
    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    mtime_ns: int | None = None
    version: int | None = None
    target: bytes | None = None
    digests: Digests | None = None
    is_chosen: bool = False


def metadata_of(attr: Attr, digests: Digests | None, target: bytes | None = None) -> dict[str, str]:
    """Returns the object metadata of a file, directory or symlink."""
    kind = {v: k for k, v in _KIND_MODES.items()}[stat.S_IFMT(attr.mode)]
    meta = {"kind": kind, "mtime-ns": str(attr.mtime_ns), "generation": str(attr.version)}
    if target is not None and len(target) <= TARGET_IN_META_BYTES:
        meta["target"] = quote(target, safe="/")
    fields = {PREFIX + name: value for name, value in meta.items()}
    fields |= rights_as_metadata(attr.mode, attr.uid, attr.gid)
    return fields if digests is None else fields | digests_as_metadata(digests)


def rights_as_metadata(mode: int, uid: int, gid: int) -> dict[str, str]:
    """Returns the part of the metadata that has mode, owner and group."""
    fields = {"mode": f"{stat.S_IMODE(mode):04o}", "uid": str(uid), "gid": str(gid)}
    if mode & CHOSEN_MODE:
        fields["chosen"] = "1"
    return {PREFIX + name: value for name, value in fields.items()}


def readers_of(mode: int, *, has_group: bool) -> int:
    """Returns the read bits of a group and of all others, if they may read a file. *has_group*: it is the file's."""
    bits = mode & mode << 2 if stat.S_ISDIR(mode) else mode
    if has_group:
        return bits & ALL_READERS
    return ALL_READERS if bits & ALL_READERS == ALL_READERS else 0


def foreign_metadata(meta: Mapping[str, str]) -> dict[str, str]:
    """Returns the metadata that other programs have set."""
    return {name: value for name, value in meta.items() if not name.lower().startswith(PREFIX)}


def is_symlink(meta: Mapping[str, str]) -> bool:
    """Returns whether metadata describe a symlink."""
    return meta.get(PREFIX + "kind", _foreign_kind(meta)) == SYMLINK


def _foreign_kind(meta: Mapping[str, str]) -> str | None:
    """Returns the type that s3fs or geesefs has recorded, unless it is a regular or a special file."""
    # rclone writes the same field in octal. Read as decimal, none of its files has one of these types.
    mode = _number(meta.get(S3FS_MODE)) or 0
    if GEESEFS_TARGET in meta or mode == stat.S_IFLNK | 0o777:
        return SYMLINK
    return DIRECTORY if mode & ~0o7777 == stat.S_IFDIR else None


def _geesefs_target(text: str) -> bytes:
    """Decodes a header that may have bytes beyond ASCII. Amazon S3 returns those in the encoding of RFC 2047."""
    from email.errors import HeaderParseError  # slow to import
    from email.header import decode_header

    with contextlib.suppress(HeaderParseError, UnicodeError):
        if text.startswith("=?"):
            # S3 has read each byte of the request as one character
            text = b"".join(
                part for part, _ in decode_header(text) if isinstance(part, bytes)
            ).decode()
        raw = text.encode("latin-1")
        raw.decode()
        return unquote_to_bytes(raw)
    return unquote_to_bytes(text.encode(errors="replace"))


def digests_as_metadata(digests: Digests) -> dict[str, str]:
    """Returns the checksums of a file as object metadata."""
    meta = {
        "size": str(digests.size),
        "block-bytes": str(digests.block_bytes),
        "blocks": base64.b64encode(digests.blocks).decode(),
    }
    if len(digests.blocks) <= DIGEST_BYTES:  # then it is the hash that other tools compute
        meta["xxh3-128"] = digests.whole.hex()
    return {PREFIX + name: value for name, value in meta.items()}


def parse_metadata(meta: dict[str, str], size: int) -> ObjectMeta:
    """Parses the metadata of an object with *size* bytes. Digests for another size are ignored."""
    fields = {
        name.lower().removeprefix(PREFIX): value
        for name, value in meta.items()
        if name.lower().startswith(PREFIX)
    }
    kind = fields.get("kind", _foreign_kind(meta))
    target = unquote_to_bytes(fields["target"]) if "target" in fields else None
    if kind == SYMLINK and not size and GEESEFS_TARGET in meta:
        target = _geesefs_target(meta[GEESEFS_TARGET])
    mode = _number(fields.get("mode"), 8)
    return ObjectMeta(
        kind=kind if kind in _KIND_MODES else None,
        mode=None if mode is None else mode & 0o7777,
        uid=_number(fields.get("uid")),
        gid=_number(fields.get("gid")),
        mtime_ns=_number(fields.get("mtime-ns")),
        version=_number(fields.get("generation")),
        target=target,
        digests=_digests(fields, size),
        is_chosen="chosen" in fields,
    )


def _number(text: str | None, base: int = 10) -> int | None:
    if text is None or not text.isascii() or len(text) > 20:
        return None
    try:
        number = int(text, base)
    except ValueError:
        return None
    return number if 0 <= number < 1 << 63 else None


def _digests(fields: dict[str, str], size: int) -> Digests | None:
    block_bytes = _number(fields.get("block-bytes"))
    if _number(fields.get("size")) != size or not block_bytes:
        return None
    try:
        blocks = base64.b64decode(fields.get("blocks", ""), validate=True)
    except ValueError, binascii.Error:
        return None
    count = -(-size // block_bytes)
    if len(blocks) != count * DIGEST_BYTES:
        return None
    return Digests(size, block_bytes, blocks)
