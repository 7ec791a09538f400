"""Formats the worker's reports of files that are not safe."""

from typing import Any

import msgspec

from mount.console.output import age_text, size_text
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import path_of


def unsaved_row(report: UnsavedReport) -> dict[str, Any]:
    """Converts a report for JSON."""
    fields = msgspec.structs.asdict(report)
    del fields["is_output"], fields["stored_ns"]
    return {"path": path_of(fields.pop("key"))} | fields


def unsaved_line(report: UnsavedReport) -> str:
    """Formats a report as one line of text."""
    size = size_text(report.size_bytes) if report.size_bytes else ""
    facts = ", ".join(part for part in (size, report.state, age_text(report.since_ns)) if part)
    return f"{report.key} ({facts}): {report.reason}"
