"""Translates messages to and from lines of JSON. No other module knows the layout of a line.

Commands, workers and nodes of different releases talk to each other during an upgrade, so the layout is fixed:
- A request has its name in "command". Some arguments travel in "path" or "until" (`_PACKED`).
- An answer has a few fixed keys, and its other fields in "counts", "status" or "progress" (`_PLACES`).
- A notice has "final": false. An error has "error" and "code".

Invariant: every release ignores keys that it does not know, so a new field needs only a default.
"""

import base64
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

from mount.protocol import answers, errors, requests
from mount.protocol.answers import Answer, Notice
from mount.protocol.errors import CommandError
from mount.protocol.requests import Request

LINE_BYTES = 1 << 16  # of a request
ANSWER_BYTES = 1 << 24

Fields = dict[str, Any]


class _Packed(NamedTuple):
    """A *field* of a request that travels under another *key*."""

    field: str
    key: str
    pack: Callable[[Any], object]
    unpack: Callable[[Any], object]


def _in_path(field: str, to_text: Callable[[Any], str], parse: Callable[[str], object]) -> _Packed:
    return _Packed(
        field,
        "path",
        lambda value: to_text(value).encode(errors="replace"),
        lambda path: parse(base64.b64decode(path).decode(errors="replace")),
    )


def _in_until(field: str, word: str) -> _Packed:
    return _Packed(
        field, "until", lambda is_set: word if is_set else "durable", lambda until: until == word
    )


_PACKED: dict[type, _Packed] = {
    requests.WhatifRequest: _in_path("nodes", ",".join, lambda text: text.split(",")),
    requests.StatesRequest: _in_path(
        "inos", lambda inos: ",".join(map(str, inos)), lambda text: list(map(int, text.split(",")))
    ),
    requests.FsyncRequest: _in_path("ino", str, int),
    requests.RulesRequest: _in_path(
        "rules", lambda rules: msgspec.json.encode(rules).decode(), msgspec.json.decode
    ),
    requests.DrainRequest: _in_until("confirm", "confirmed"),
    requests.BringBackRequest: _in_until("is_dry_run", "planned"),
}

# The place of a field in a line: "key" or "section.key". In "section.*", the key is the name of the field. The entry
# "*" applies to all other fields; without it, they are at the top of the line.
_REMAINING = {"unsaved_count": "counts.unsaved", "skipped_count": "counts.skipped"}
_PLACES: dict[type, dict[str, str]] = {
    answers.WaitAnswer: _REMAINING,
    answers.DrainAnswer: _REMAINING | {"skipped_files": "status.*", "skipped_bytes": "status.*"},
    answers.PersistAnswer: {"*": "counts.*"},
    answers.RestoreAnswer: {"*": "counts.*"},
    answers.AcceptAnswer: {"*": "counts.*"},
    answers.EvictAnswer: {"results": "results", "*": "counts.*"},
    answers.ProcessedFiles: {"formats": "status.*"},
    answers.WhatifAnswer: {"*": "status.*"},
    answers.RulesAnswer: {"*": "status.*"},
    answers.CheckpointsAnswer: {"*": "status.*"},
    answers.PolicyAnswer: {"explanation": "status"},
    answers.BringBackAnswer: {"report": "status"},
    answers.StatesAnswer: {"states": "status"},
    answers.FilesProgress: {"*": "progress.*"},
    answers.StoreProgress: {"*": "progress.*"},
    answers.ReplicaProgress: {"*": "progress.*"},
    answers.AccessBatch: {"missed": "counts.*"},
}
# notices have no tag: each has a key that the others lack, at the top or in "progress"
_NOTICES: dict[str, type[Notice]] = {
    "results": answers.ResultBatch,
    "accesses": answers.AccessBatch,
    "counts": answers.AccessBatch,
    "files": answers.FilesProgress,
    "uploading": answers.StoreProgress,
    "errors": answers.ReplicaProgress,
}


def encode_request(request: Request[Answer]) -> bytes:
    """Returns the line of a request, without the newline."""
    fields = msgspec.to_builtins(request)
    if (packed := _PACKED.get(type(request))) and packed.field in fields:
        fields[packed.key] = packed.pack(fields.pop(packed.field))
    return msgspec.json.encode(fields)


def decode_request(line: bytes, kinds: Iterable[type[Request[Answer]]]) -> Request[Answer]:
    """Decodes a request of one of these *kinds*. Raises UnknownCommand, InvalidRequest."""
    try:
        fields = msgspec.json.decode(line, type=Fields)
        name = fields.get("command")
        kind = next((kind for kind in kinds if kind.command() == name), None)
        if kind is None:
            raise errors.UnknownCommand(f"unknown command {name!r}")
        if (packed := _PACKED.get(kind)) and packed.key in fields:
            fields[packed.field] = packed.unpack(fields.pop(packed.key))
        return msgspec.convert(fields, kind)
    except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:
        raise errors.InvalidRequest(f"invalid request: {error}") from error


def encode_reply(reply: Answer | Notice | CommandError) -> bytes:
    """Returns the line of an answer, a notice or an error, without the newline."""
    if isinstance(reply, CommandError):
        return msgspec.json.encode({"error": str(reply) or reply.code, "code": reply.code})
    line: Fields = {"final": False} if isinstance(reply, Notice) else {}
    for field, value in msgspec.structs.asdict(reply).items():
        section, key = _place_of(type(reply), field)
        if section:
            line.setdefault(section, {})[key] = value
        elif value:
            line[key] = value
    return msgspec.json.encode(line)


def decode_reply[AnswerT: Answer](line: bytes, request: Request[AnswerT]) -> AnswerT | Notice:
    """Decodes a reply to *request*. Raises the CommandError that the line holds, or msgspec.DecodeError."""
    fields = msgspec.json.decode(line, type=Fields)
    if text := fields.get("error"):
        raise errors.BY_CODE.get(fields.get("code", ""), CommandError)(text)
    if fields.get("final", True):
        return _gather(fields, request.answer_type())
    keys = {*fields, *fields.get("progress", ())}
    return _gather(fields, next((kind for key, kind in _NOTICES.items() if key in keys), Notice))


def _gather[Reply: Answer | Notice](line: Fields, kind: type[Reply]) -> Reply:
    fields = {}
    for field in kind.__struct_fields__:
        section, key = _place_of(kind, field)
        if key in (values := line.get(section, {}) if section else line):
            fields[field] = values[key]
    return msgspec.convert(fields, kind, str_keys=True)


def _place_of(kind: type, field: str) -> tuple[str, str]:
    """Returns the section of a field, or "" for the top of the line, and its key."""
    places = _PLACES.get(kind, {})
    section, _, key = places.get(field, places.get("*", "*")).replace("*", field).rpartition(".")
    return section, key
