"""Reports the files that are not safe, and writes them to the disk after an unmount."""

from typing import Any

import msgspec

from mount.console.output import age_text, say, say_error, size_text
from mount.protocol.answers import UnsavedReport
from mount.protocol.calls import path_of
from mount.system import disk_copy
from mount.system.exit_status import EXIT_NOT_DURABLE
from mount.system.run_dir import RunDir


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


def save_to_disk(run: RunDir, *, quiet: bool) -> int:
    """Writes the only copies of an ended mount and of its asides to the disk. Returns an exit status."""
    if not disk_copy.not_copied(run.path):
        return 0
    from mount.leftovers.reboots import save  # slow to import

    status = 0
    for outcome in save(run):
        if outcome.problem:
            say_error(outcome.describe())
            status = EXIT_NOT_DURABLE
        elif not quiet:
            say(outcome.describe())
    return status
