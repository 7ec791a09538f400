"""Reads a TOML file as editors save it: with or without a byte order mark, and with any line ends.

Invariant: time and memory are bounded for any contents. A refusal names the limit or the line.
"""

import codecs
import contextlib
import itertools
import os
import re
import tomllib
from pathlib import Path
from typing import Any

from fs import presence
from mount.config.settings import ConfigError

MAX_BYTES = 1 << 20
MAX_DEPTH = 16
_STRING_OR_COMMENT = re.compile(
    r'"""(?:\\.|[^\\])*?(?:"{3,5}|\\?\Z)|"(?:\\.|[^"\\\n])*+"?'
    r"|'''.*?(?:'{3,5}|\Z)|'[^'\n]*'?|#[^\n]*",
    re.DOTALL,
)
# TOML refuses 0755, and reads 0o1777 as 1023, which looks like another mode
_MODE_OR_SKIPPED = re.compile(
    rf"""^([ \t]*["']?mode["']?[ \t]*=[ \t]*)(\d\w*)|{_STRING_OR_COMMENT.pattern}""",
    re.DOTALL | re.MULTILINE,
)


def read_toml(path: Path) -> dict[str, Any]:
    """Returns the values in a configuration file. Raises ConfigError."""
    text = _read_text(path)
    if _depth(text) > MAX_DEPTH:
        raise ConfigError(
            f"{path}: nested more than {MAX_DEPTH} levels deep; is this a configuration file?"
        )
    text = _MODE_OR_SKIPPED.sub(
        lambda match: f'{match[1]}"{match[2]}"' if match[1] else match[0], text
    )
    try:
        return tomllib.loads(text + "\n")
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: {error}{_advice(text, str(error))}") from error
    except ValueError as error:  # a number with thousands of digits
        raise ConfigError(f"{path}: {str(error).partition(';')[0]}") from error


def is_read_once(path: Path) -> bool:
    """Returns whether a second read, or another process, gets other contents: from a pipe or a descriptor."""
    is_descriptor = os.path.abspath(path).startswith(("/dev/fd/", "/dev/stdin", "/proc/"))
    return is_descriptor or not presence.is_file(path)


def read_bytes(path: Path) -> bytes:
    """Returns the contents of a configuration file. Raises ConfigError."""
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    if len(data) > MAX_BYTES:
        raise ConfigError(
            f"{path}: larger than {MAX_BYTES >> 20} MiB; is this a configuration file?"
        )
    return data


def _read_text(path: Path) -> str:
    data = read_bytes(path)
    try:
        return decode_text(data)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{path}: line {line} is not UTF-8: save the file as UTF-8") from error


def decode_text(data: bytes) -> str:
    """Returns the text of a file without byte order marks, with Unix line ends. Raises UnicodeDecodeError."""
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = data.decode("utf-16" if is_utf16 else "utf-8")
    # concatenated files have a byte order mark at the start of each part
    return re.sub("(?m)^\ufeff+", "", re.sub("\r\n?", "\n", text))


def _depth(text: str) -> int:
    """Returns the deepest nesting of brackets or of a dotted key. tomllib needs quadratic memory for the latter."""
    syntax = _STRING_OR_COMMENT.sub("", text)
    steps = (1 if bracket in "[{" else -1 for bracket in re.findall(r"[\[\]{}]", syntax))
    dots = (key.count(".") for key in re.split(r"[=,\n]", syntax))
    return max(itertools.chain(itertools.accumulate(steps), dots))


def _advice(text: str, error: str) -> str:
    """Returns a remedy for the line that a syntax error names, or ""."""
    line = ""
    if position := re.search(r"at line (\d+)", error):
        with contextlib.suppress(IndexError):
            line = text.split("\n")[int(position[1]) - 1]
    if line.startswith("```"):
        return ": remove the lines with ```"
    if "\0" in line:
        return ": save the file as UTF-8"
    if re.search("[\u00a0\u200b\u2018-\u201e]", line):
        return ": replace typographic quotes and invisible spaces with plain ones"
    if "\\" in line:
        return ": put text with backslashes in 'single quotes'"
    match = re.match(r"""\s*(\w{1,40})\s*[=:]\s*([^\s"'\[{#][^#]{0,80})""", line)
    if match and "overwrite" not in error:
        return f': write {match[1]} = "{match[2].strip()}"'
    return ""
