"""Reads a TOML file as editors save it: with or without a byte order mark, and with any line ends.

Invariant: a refusal names the limit or the line.
"""

import codecs
import os
import re
import tomllib
from pathlib import Path
from typing import Any

from fs import presence
from mount.config.settings import ConfigError

MAX_BYTES = 1 << 20
# TOML refuses 0755, and reads 0o777 as 511, which looks like another mode. Strings and comments are skipped.
_MODE_OR_SKIPPED = re.compile(
    r"""^([ \t]*["']?mode["']?[ \t]*=[ \t]*)(\d\w*)"""
    r'|"""(?:\\.|[^\\])*?(?:"{3,5}|\\?\Z)|"(?:\\.|[^"\\\n])*+"?'
    r"|'''.*?(?:'{3,5}|\Z)|'[^'\n]*'?|#[^\n]*",
    re.DOTALL | re.MULTILINE,
)


def read_toml(path: Path) -> dict[str, Any]:
    """Returns the values in a configuration file. Raises ConfigError."""
    text = _MODE_OR_SKIPPED.sub(
        lambda match: f'{match[1]}"{match[2]}"' if match[1] else match[0], _read_text(path)
    )
    try:
        return tomllib.loads(text + "\n")
    except tomllib.TOMLDecodeError as error:
        line = error.doc.split("\n")[error.lineno - 1]
        raise ConfigError(f"{path}: not valid TOML: {error}: {line[:80]!a}") from error
    except RecursionError as error:
        raise ConfigError(f"{path}: nested too deeply; is this a configuration file?") from error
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
