"""`ckptfs top`, `access-log`.

Invariant: one refresh of `top` costs the mount little more than one `ckptfs status`.
"""

import contextlib
import datetime
import itertools
import os
import select
import signal
import termios
import time
import tty
from collections.abc import Iterator
from typing import Any, NamedTuple

import click
import msgspec
from rich.console import Console
from rich.live import Live
from rich.text import Text

from fs.errors import CkptfsError
from mount.cli.run_table import RUN_COLUMNS, SIZE_COLUMNS, run_remarks, run_rows, runs_of
from mount.cli.status import NODE_COLUMNS, Lines, node_rows, report_lines, report_of
from mount.console.output import (
    Duration,
    age_text,
    count_text,
    duration_text,
    json_option,
    mountpoint_or_only,
    plain_text,
    print_json,
    say,
    say_error,
    short,
    size_text,
    table_lines,
    unicode_text,
    wrapped,
)
from mount.protocol import client
from mount.protocol.answers import AccessBatch, AccessRecord, Notice, UnsavedReport
from mount.protocol.calls import ask_worker
from mount.protocol.requests import AccessRequest, NodesRequest, TopRequest, UnsavedRequest
from mount.system import run_dir
from mount.system.run_dir import RunDir

MAX_ROWS = 12
RUNS_S = 5.0  # the table of runs is refreshed less often
BAR_COLUMNS = 30
PIPE_COLUMNS = 1000  # nothing is shortened
MIN_NAME_COLUMNS = 24


class MountSnapshot(NamedTuple):
    """The state of a mount at one moment: its status, the nodes of its cluster, and files that are not safe yet."""

    at_s: float
    status: dict[str, Any]
    nodes: dict[str, Any]
    unsafe: list[UnsavedReport]
    runs: dict[str, Any]

    @classmethod
    def take(cls, run: RunDir, before: MountSnapshot | None = None) -> MountSnapshot:
        status = report_of(run, TopRequest())
        is_recent = before is not None and before.at_s // RUNS_S == time.monotonic() // RUNS_S
        runs = before.runs if before is not None and is_recent else runs_of(run, status)
        nodes: dict[str, Any] = {}
        unsafe: list[UnsavedReport] = []
        try:
            if status.get("cluster"):
                answer = client.ask(run.control, NodesRequest())
                nodes, unsafe = answer.status["nodes"], answer.unsaved
            if status.get("durable"):
                unsafe = client.ask(run.control, UnsavedRequest()).unsaved
        except CkptfsError as error:
            status["error"] = str(error)
        return cls(time.monotonic(), status, nodes, unsafe, runs)

    def sizes(self) -> dict[str, int]:
        """Returns the sizes of the files being saved, by path."""
        return {each["path"]: int(each["size_bytes"]) for each in self.status["saving"]}


def render(now: MountSnapshot, before: MountSnapshot | None, width: int) -> Lines:
    """Describes a snapshot for a terminal of *width* columns. *before*: the previous one, for rates."""
    if before is not None and "saving" not in before.status:
        before = None
    for text, colour in _summary(now, before):
        yield from ((line, colour) for line in wrapped(text, width))
    if "saving" not in now.status:
        return
    for columns, rows, right in _tables(now, before):
        if rows:
            yield "", ""
            yield from ((line, "") for line in _fit(columns, rows[:MAX_ROWS], right, width))
            if len(rows) > MAX_ROWS:
                yield f"... and {len(rows) - MAX_ROWS} more", ""


def _fit(
    columns: tuple[str, ...], rows: list[list[str]], right: tuple[int, ...], width: int
) -> Iterator[str]:
    """Formats a table whose first column has names, and whose last has notes.

    If it is too wide, the notes move below their rows. Only then are names shortened.
    """
    lines = table_lines(columns, rows, right)
    if max(map(len, lines)) <= width:
        yield from lines
        return
    middle = table_lines(("", *columns[1:-1]), [["", *row[1:-1]] for row in rows])
    name_width = max(MIN_NAME_COLUMNS, width - max(map(len, middle)))
    head, *lines = table_lines(
        columns[:-1], [[short(row[0], name_width), *row[1:-1]] for row in rows], right
    )
    yield head
    for note, group in itertools.groupby(zip(lines, rows, strict=True), lambda pair: pair[1][-1]):
        yield from (line for line, _ in group)
        if note:
            yield from wrapped(f"  {note}", width)


def _summary(now: MountSnapshot, before: MountSnapshot | None) -> Lines:
    status = now.status
    head = f"{status['name']} on {status['mountpoint']}"
    if "lane" in status:
        head += f"  I/O path: {status['lane']}, {count_text(status['worker_restarts'], 'worker restart')}"
    yield head, ""
    if "saving" in status:
        arena = status["arena"]
        share = arena["used_bytes"] / max(1, arena["size_bytes"])
        bar = "#" * round(min(1.0, share) * BAR_COLUMNS)
        used, size = size_text(arena["used_bytes"]), size_text(arena["size_bytes"])
        text = f"cache {bar:.<{BAR_COLUMNS}} {share:.0%}  {used} of {size}"
        colour = "red" if share > 0.95 else "yellow" if share > 0.85 else "green"
        yield f"{text}, {count_text(status['files'], 'file')}", colour
    yield from report_lines(status)
    yield from ((text, "") for text in run_remarks(now.runs))
    if "saving" in status and before is not None:
        yield _rates(now, before), ""


def _rates(now: MountSnapshot, before: MountSnapshot) -> str:
    elapsed_s = max(0.001, now.at_s - before.at_s)
    found = []
    for label, section, field in (
        ("saved", "activity", "saved_bytes"),
        ("loaded", "activity", "loaded_bytes"),
        ("to the store", "durable", "written_bytes"),
        ("to nodes", "cluster", "peer_sent_bytes"),
        ("from nodes", "cluster", "peer_received_bytes"),
    ):
        if now.status[section] is not None:
            count = now.status[section][field] - before.status[section][field]
            # a new worker counts from zero
            found.append(f"{label} {size_text(int(max(0, count) / elapsed_s))}/s")
    return ", ".join(found)


def _tables(
    now: MountSnapshot, before: MountSnapshot | None
) -> list[tuple[tuple[str, ...], list[list[str]], tuple[int, ...]]]:
    """Returns columns, rows, and numbers of the columns aligned to the right."""
    old_sizes = {} if before is None else before.sizes()
    elapsed_s = 0.0 if before is None else max(0.001, now.at_s - before.at_s)
    saving = []
    for each in now.status["saving"]:
        name, size, rate = each["path"], each["size_bytes"], ""
        if name in old_sizes:
            rate = f"{size_text(int(max(0, size - old_sizes[name]) / elapsed_s))}/s"
        age = "" if each["for_s"] is None else duration_text(each["for_s"])
        saving.append([name, size_text(size), rate, age, ""])
    uploading = [
        [
            each["key"],
            size_text(each["sent_bytes"]),
            size_text(each["size_bytes"]),
            f"{each['sent_bytes'] / max(1, each['size_bytes']):.0%}",
            "",
        ]
        for each in (now.status["durable"] or {}).get("uploading", ())
    ]
    unsafe = []
    for report in now.unsafe:
        size_and_age = size_text(report.size_bytes), age_text(report.since_ns)
        unsafe.append([report.key, *size_and_age, report.state, report.reason])
    label = "not durable yet" if now.status["durable"] else "on too few nodes"
    return [
        ((*RUN_COLUMNS, ""), [[*row, ""] for row in run_rows(now.runs)], SIZE_COLUMNS),
        (NODE_COLUMNS, list(node_rows(now.nodes)), (3, 4, 5)),
        (("being saved", "so far", "rate", "for", ""), saving, (1, 2, 3)),
        (("being uploaded", "sent", "of", "", ""), uploading, (1, 2)),
        ((label, "size", "for", "state", "reason"), unsafe, (1, 2)),
    ]


@click.command(short_help="Live view of saves, nodes and pending copies.")
@mountpoint_or_only
@click.option(
    "--interval",
    "interval_s",
    type=Duration(),
    default=1.0,
    show_default="1s",
    help="Time between refreshes.",
)
@click.option("--once", is_flag=True, help="Print the current state and exit.")
def top(mountpoint: str, interval_s: float, once: bool) -> None:
    """Show runs, nodes, saves in progress and files that wait for copies, refreshed live. Press q to quit.

    MOUNTPOINT defaults to the only mount. In scripts use `ckptfs status --json`; for monitoring use /metrics.

    Example: ckptfs top /ckpt
    """
    run = run_dir.find_containing(mountpoint).require_live(mountpoint)
    before: MountSnapshot | None = None
    screen = Console()
    if once or not screen.is_terminal or screen.is_dumb_terminal:
        width = screen.width if screen.is_terminal else PIPE_COLUMNS
        for line, colour in render(MountSnapshot.take(run), None, width):
            say(line, colour)
        return
    with Live(console=screen, screen=True, auto_refresh=False) as live, _keyboard() as keys:
        try:
            while True:
                now = MountSnapshot.take(run, before)
                shown = Text("ckptfs top: press q to quit\n", overflow="fold")
                for line, colour in render(now, before, screen.width):
                    shown.append(f"{plain_text(line)}\n", style=colour or None)
                live.update(shown, refresh=True)
                before = now
                if _wait_for_quit(keys, max(0.1, interval_s)):
                    return
        except KeyboardInterrupt:
            return


@contextlib.contextmanager
def _keyboard() -> Iterator[list[int]]:
    """Yields the descriptor from which single keys can be read, if this process may read the terminal."""
    try:
        is_foreground = os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        is_foreground = os.isatty(0)  # no job control
    if not is_foreground:
        yield []
        return
    modes = termios.tcgetattr(0)
    on_sigterm = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        tty.setcbreak(0, termios.TCSANOW)
        yield [0]
    finally:
        signal.signal(signal.SIGTERM, on_sigterm)
        with contextlib.suppress(termios.error):  # the terminal may have been closed
            termios.tcsetattr(0, termios.TCSANOW, modes)


def _wait_for_quit(keys: list[int], timeout_s: float) -> bool:
    """Returns whether q was pressed, or the terminal closed, within *timeout_s*."""
    end_s = time.monotonic() + timeout_s
    while select.select(keys, [], [], max(0.0, end_s - time.monotonic()))[0]:
        if os.read(keys[0], 1) in (b"q", b"Q", b""):
            return True
    return False


@click.command("access-log", short_help="Follow file operations live: path, time, error.")
@mountpoint_or_only
@click.option(
    "--for", "for_s", type=Duration(), help="Stop after this time (90s, 10m); default: at Ctrl-C."
)
@click.option(
    "--slower-than",
    "slower_s",
    type=Duration(),
    help="Show only operations that took longer (100ms).",
)
@json_option
def access_log(mountpoint: str, for_s: float | None, slower_s: float | None, as_json: bool) -> None:
    """Print each file operation as it happens: time, duration, operation, path and error.

    Reads and writes with passthrough are missing, because the kernel executes them itself. With --json it prints
    one object per line. MOUNTPOINT defaults to the only mount.

    Example: ckptfs access-log /ckpt --slower-than 10ms
    """
    run = run_dir.find_containing(mountpoint).require_live(mountpoint)

    def show(notice: Notice) -> None:
        if not isinstance(notice, AccessBatch):
            return
        for access in notice.accesses:
            if access.took_s >= (slower_s or 0.0):
                if as_json:
                    text = unicode_text(os.fsdecode(access.path))  # of a rename: "old -> new"
                    print_json(msgspec.structs.asdict(access) | {"path": text}, indent=None)
                else:
                    say(_access_line(access))
        if notice.missed:
            say_error(f"{notice.missed} operations left out: too many to print")

    try:
        ask_worker(run, AccessRequest(for_s), show)
    except KeyboardInterrupt:
        return


def _access_line(access: AccessRecord) -> str:
    when = datetime.datetime.fromtimestamp(access.at_ns / 1e9).strftime("%H:%M:%S.%f")
    took = f"{access.took_s * 1e3:9.3f} ms" if access.took_s < 100 else duration_text(access.took_s)
    return (
        f"{when} {took} {access.operation:<10} {os.fsdecode(access.path)} {access.error}".rstrip()
    )
