"""Configures logging, as text or JSON. Standard library only.

Invariants:
- Every event is exactly one line. Its contents cannot forge another line.
- The log file has a maximum size.
- JSON lines name the mount and the process.
"""

import contextlib
import json
import logging
import os
import shutil
import sys
import threading
import time
import types
from pathlib import Path
from typing import Any

MAX_FILE_BYTES = 16 << 20  # /run is in memory
TEXT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
LIBRARIES = ("botocore", "boto3", "urllib3", "s3transfer")  # log only warnings and errors


class TextFormatter(logging.Formatter):
    """Formats events as text. A traceback becomes one line that contains "\\n"."""

    def __init__(self) -> None:
        super().__init__(TEXT)

    def format(self, record: logging.LogRecord) -> str:
        return one_line(super().format(record))


class JsonFormatter(logging.Formatter):
    """Formats events as JSON objects with time (UTC), level, mount, process, pid, logger and message."""

    def __init__(self, mount: str, process: str) -> None:
        super().__init__()
        self._context = {"mount": mount, "process": process}

    def format(self, record: logging.LogRecord) -> str:
        when = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        fields: dict[str, Any] = {
            "time": f"{when}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            **self._context,
            "pid": record.process,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields, ensure_ascii=True)


def parse(line: str) -> tuple[str, str]:
    """Returns the logger and the message of a line in either format. Raises ValueError, KeyError."""
    if line.startswith("{"):
        event = json.loads(line)
        return event["logger"], event["message"]
    head, _, message = line.partition(": ")
    return head.rpartition(" ")[2], message


def rotate(log: Path) -> None:
    """Copies a long log file to NAME.old and truncates it. Processes that append to it continue in the same file."""
    with contextlib.suppress(OSError):
        if log.stat().st_size > MAX_FILE_BYTES:
            old = log.with_suffix(".old")
            with contextlib.suppress(OSError):  # on a full filesystem, truncating frees space
                old.touch(mode=0o600)
                shutil.copyfile(log, old)
            os.truncate(log, 0)


def one_line(text: str) -> str:
    """Escapes unprintable characters."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def configure(settings: dict[str, Any], process: str) -> None:
    """Logs to stderr. *settings* has "name", "log_format" and "log_level". Can be called again after a reload."""
    handler = logging.StreamHandler()
    as_json = settings["log_format"] == "json"
    handler.setFormatter(JsonFormatter(settings["name"], process) if as_json else TextFormatter())
    logging.basicConfig(level=settings["log_level"].upper(), handlers=[handler], force=True)
    for name in LIBRARIES:
        logging.getLogger(name).setLevel(logging.WARNING)
    sys.excepthook = _uncaught
    threading.excepthook = lambda caught: _uncaught(
        caught.exc_type, caught.exc_value or caught.exc_type(), caught.exc_traceback
    )


def _uncaught(
    kind: type[BaseException], error: BaseException, trace: types.TracebackType | None
) -> None:
    """Logs an uncaught exception as one line."""
    logging.getLogger("ckptfs").critical(
        "uncaught exception (a bug in ckptfs)", exc_info=(kind, error, trace)
    )
