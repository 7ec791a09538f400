"""Options, lines, tables and progress bars that the commands share.

Invariants: every number on the terminal has a unit. File names and errors cannot send control characters to it. Tables
are never truncated. Lines are wrapped only on a terminal, so that scripts can search them.
"""

import contextlib
import json
import os
import re
import sys
import textwrap
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import click
import msgspec
from click.shell_completion import CompletionItem

from fs.policy.durations import InvalidDuration, duration_warning, parse_duration_s
from mount.system import run_dir

JOB_RAM = (
    "until it is uploaded, a save rests on this job's RAM: a restart finds it only on the same nodes, and only if "
    "the site has not cleared their memory"
)
LISTED = 20
_STEP = re.compile(
    r"(steps?|iter[a-z]*|epoch|checkpoint|ckpt)[-_=]?\d+|(?<![^/])\d+(?![^/])", re.IGNORECASE
)
# text in quotes, and a command that follows a colon or a bracket, up to the end of its clause
_UNBREAKABLE = (
    r"`[^`]*`|(?<!\w)'[^']*'(?!\w)"
    r"|(?:(?<=[:>] )|(?<=\())(?<!^ckptfs: )"
    r"(?:ckptfs|sudo|mkdir|chmod|modprobe|swapoff|echo|pip|docker|setfattr) .*?(?=[;,] | \(|\)|$)"
)


class UncheckedPath(click.Path):
    """Is not looked up while the arguments are parsed, which is before any timeout runs."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return value


class Duration(click.ParamType[float]):
    """Option type: converts "90", "90s", "1h30m" or "2 days" to seconds."""

    name = "duration"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, (int, float)):
            return float(value)
        try:
            seconds = parse_duration_s(str(value))
        except InvalidDuration as error:
            self.fail(str(error), param, ctx)
        if warning := duration_warning(str(value)):
            say_warnings([warning])
        return seconds


class CommandGroup(click.Group):
    """A command group that expands ~ in the options of its commands."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, command, rest = super().resolve_command(ctx, args)
        if command is not None and not ctx.resilient_parsing:
            rest = with_home_directories(command, rest)
        return name, command, rest


def with_home_directories(command: click.Command, arguments: Sequence[str]) -> list[str]:
    """Expands a leading ~ in the values of options. The shell leaves it in --over=~/run, and in quotes."""
    words = list(arguments)
    if isinstance(command, click.Group):
        return words  # only its subcommand knows the options
    options = (option for option in command.params if isinstance(option, click.Option))
    with_value = {name for option in options if not option.is_flag for name in option.opts}
    for at, word in enumerate(words):
        if word == "--":
            break
        name, equals, value = word.partition("=")
        if at and words[at - 1] in with_value:
            words[at] = os.path.expanduser(word)
        elif equals and name.startswith("--"):
            words[at] = f"{name}={os.path.expanduser(value)}"
    return words


# texts


def size_text(size_bytes: int | None) -> str:
    """Formats a size, such as "1.5 GiB"; "" for None."""
    if size_bytes is None:
        return ""
    value, unit = float(size_bytes), "B"
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if value < 1024 or unit == "TiB":
            break
        value /= 1024
    return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"


def duration_text(seconds: float) -> str:
    """Formats a duration with at most two units: "42s", "3m 20s", "2h 5m", "3d 4h"."""
    whole = max(0, round(seconds))
    for unit_s, unit, below_s, below in (
        (86400, "d", 3600, "h"),
        (3600, "h", 60, "m"),
        (60, "m", 1, "s"),
    ):
        if whole >= unit_s:
            rest = whole % unit_s // below_s
            return f"{whole // unit_s}{unit}" + (f" {rest}{below}" if rest else "")
    return f"{whole}s"


def age_text(since_ns: int | None) -> str:
    """Formats the time that has passed since *since_ns*; "" for None or 0."""
    return duration_text((time.time_ns() - since_ns) / 1e9) if since_ns else ""


def count_text(count: int, noun: str, verb: str = "") -> str:
    """Formats a count: "1 file", "2 files", "2 copies"; with the verb "is": "1 file is", "2 files are"."""
    if count == 1:
        return f"1 {noun} {verb}".rstrip()
    plural = f"{noun.removesuffix('y')}ies" if noun.endswith("y") else f"{noun}s"
    verbs = {"": "", "is": " are", "has": " have"}
    return f"{count} {plural}{verbs.get(verb) or ' ' + verb.removesuffix('s')}".rstrip()


def skipped_text(files: int, size_bytes: int) -> str:
    """Says how many files are not uploaded because of a rule."""
    return f"rules keep {count_text(files, 'file')} ({size_text(size_bytes)}) out of the store"


def trouble_text(trouble: dict[str, Any]) -> str:
    """Describes an upload error: the reason, since when, and whether retries can help."""
    advice = "; retrying will not help: fix the cause" if trouble["permanent"] else ""
    age, tries = duration_text(trouble["age_s"]), count_text(trouble["attempts"], "attempt")
    return f"{trouble['reason']} (for {age}, {tries}{advice})"


def outage_text(outage: dict[str, Any]) -> str:
    """Says that the object store is unreachable, since when and why."""
    return (
        f"no request to the store has succeeded for {duration_text(outage['for_s'])}; files that only it has "
        f"cannot be read until it answers: {outage['reason']}"
    )


def unicode_text(text: str) -> str:
    """Escapes the bytes of a name that are not UTF-8."""
    return text.encode("utf-8", "backslashreplace").decode()


def plain_text(text: str) -> str:
    """Escapes unprintable characters and invalid Unicode."""
    text = unicode_text(text)
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def short(text: str, characters: int = 48) -> str:
    """Shortens a long path. The parts that name the step and the shard go last."""
    text = plain_text(text)
    if len(text) <= characters:
        return text
    parts = text.split("/")
    steps = [at for at, part in enumerate(parts) if _STEP.search(part)]
    if not steps:
        return "..." + text[3 - characters :]
    text = "/".join(parts[steps[-1] :])
    if len(text) + len(".../") <= characters:
        return f".../{text}"
    if len(text) <= characters:
        return text
    *_, step = _STEP.finditer(text)
    head = text[: step.end()]
    if len(head) > characters - 6:
        head = "..." + head[9 - characters :]
    rest, room = text[step.end() :], characters - len(head)
    return head + (rest if len(rest) <= room else "..." + rest[3 - room :])


def wrapped(text: str, columns: int, indent: int = 2) -> list[str]:
    """Breaks a line between words, and indents the following lines. Paths, options and commands stay whole.

    One that is too long gets a line of its own. The terminal folds that line, and copies it as one.
    """
    text = plain_text(text)
    if len(text) <= columns:
        return [text]
    # a path with a space can be recognised only if the user has typed it
    typed = [re.escape(plain_text(word)) for word in sys.argv[1:] if " " in word.strip()]
    for pattern in (_UNBREAKABLE, *typed):
        text = re.sub(pattern, lambda match: match[0].replace(" ", "\0"), text)
    lines = textwrap.wrap(
        text,
        columns,
        subsequent_indent=" " * min(indent, columns // 2),
        break_long_words=False,
        break_on_hyphens=False,
    )
    for number, line in enumerate(lines[1:], 1):
        if len(line) > columns:
            lines[number] = line.lstrip().rjust(columns if len(line.lstrip()) <= columns else 0)
    return [line.replace("\0", " ") for line in lines] or [""]


def terminal_columns(*, err: bool = False) -> int:
    """Returns the width of the terminal; for a file or pipe, more than any line has."""
    try:
        return os.get_terminal_size((sys.stderr if err else sys.stdout).fileno()).columns or 80
    except OSError, ValueError, AttributeError:  # a closed stream is None
        return sys.maxsize


# lines, JSON and tables


def coloured(text: str, colour: str) -> str:
    """Adds the escape sequences of a colour, unless the variable NO_COLOR is set."""
    return click.style(text, fg=colour) if colour and not os.environ.get("NO_COLOR") else text


def say(text: str, colour: str = "", *, err: bool = False) -> None:
    """Prints one line."""
    click.echo(coloured(plain_text(text), colour), err=err)


def print_path(path: str) -> None:
    """Prints a path for a script, byte for byte. Only a terminal gets it escaped."""
    if sys.stdout.isatty():
        say(path)
    else:
        click.echo(os.fsencode(path))


def say_wrapped(text: str, colour: str = "", *, err: bool = False) -> None:
    """Prints a sentence, in several lines if the terminal is too narrow."""
    for line in wrapped(text, terminal_columns(err=err)):
        say(line, colour, err=err)


def say_warnings(warnings: Iterable[str]) -> None:
    """Prints warnings to stderr."""
    for warning in warnings:
        say_wrapped(f"warning: {warning}", "yellow", err=True)


def say_error(text: str) -> None:
    """Prints a sentence on stderr that begins with the name of the program."""
    say_wrapped(f"ckptfs: {text}", err=True)


def say_remark(text: str) -> None:
    """Prints a sentence for people on stderr, unless a program reads it as part of stdout (`2>&1`)."""
    with contextlib.suppress(OSError, ValueError):  # a stream without a descriptor
        if not sys.stdout.isatty() and os.path.sameopenfile(
            sys.stdout.fileno(), sys.stderr.fileno()
        ):
            return
    say_wrapped(text, err=True)


def say_some(
    lines: Sequence[str], count: int = 0, *, err: bool = True, limit: int = LISTED
) -> None:
    """Prints the first of *lines*, and how many more there are. *count*: the total, if *lines* lacks some."""
    for line in lines[:limit]:
        for part in wrapped(f"  {line}", terminal_columns(err=err), indent=4):
            say(part, err=err)
    if (more := max(count, len(lines)) - len(lines[:limit])) > 0:
        say(f"  ... and {more} more", err=err)


def print_json(value: object, *, indent: int | None = 2) -> None:
    """Prints JSON on stdout. `os.fsencode` gives the exact bytes of a path in it."""
    click.echo(json.dumps(value, indent=indent, default=_to_json))


def _to_json(value: Any) -> Any:
    if isinstance(value, bytes):
        return os.fsdecode(value)
    return msgspec.structs.asdict(value)


def table_lines(
    columns: Sequence[str], rows: Iterable[Sequence[str]], right: Collection[int] = ()
) -> list[str]:
    """Formats a table. *right*: numbers of the columns that are aligned to the right."""
    cells = [[plain_text(cell) for cell in row] for row in (columns, *rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = []
    for row in cells:
        padded = [
            cell.rjust(width) if number in right else cell.ljust(width)
            for number, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append("  ".join(padded).rstrip())
    return lines


def print_table(
    columns: Sequence[str],
    rows: Iterable[Sequence[str]],
    right: Collection[int] = (),
    *,
    heading: str = "",
) -> None:
    """Prints a table on stdout. On a terminal that is too narrow, each row is a paragraph under its *heading* cell."""
    rows, width = list(rows), terminal_columns()
    lines = table_lines(columns, rows, right)
    if heading and max(map(len, lines)) > width:
        cells = (dict(zip(columns, row, strict=True)) for row in rows)
        lines = [line for row in cells for line in (row.pop(heading), *_paragraph(row, width))]
    for line in lines:
        say(line)


def _paragraph(cells: dict[str, str], width: int) -> list[str]:
    """Returns indented lines with the cells and their titles. Only a cell that exceeds a line is divided."""
    lines: list[str] = []
    for title, cell in cells.items():
        text = plain_text(f"  {title}: {cell}" if title else f"  {cell}")
        if cell and lines and len(lines[-1] + text) <= width:
            lines[-1] += text
        elif cell:
            lines += wrapped(text, width, indent=4)
    return lines


# arguments and options


def _complete_mountpoint(
    context: click.Context, parameter: click.Parameter, incomplete: str
) -> list[CompletionItem]:
    """Completes a mountpoint: this user's mounts, or else directories."""
    found: list[CompletionItem] = []
    with contextlib.suppress(OSError):
        found = [CompletionItem(run.mountpoint()) for run in run_dir.all_run_dirs()]
    return [item for item in found if item.value.startswith(incomplete)] or [
        CompletionItem(incomplete, type="dir")
    ]


def only_mount() -> str:
    """Returns the mountpoint for a command that was given none: that of the only mount that this user can access.

    Mounts that have ended count only if no other exists. Raises NoSuchMount if there is none, and UsageError if there
    are several.
    """
    runs, others = run_dir.all_mounts()
    runs = [run for run in runs if run.state() != "unmounted"] or runs
    mountpoints = sorted({run.mountpoint() for run in runs} - {""})
    if len(mountpoints) > 1:
        raise click.UsageError(f"there are several mounts: name one of {', '.join(mountpoints)}")
    if mountpoints:
        return mountpoints[0]
    if others:
        raise run_dir.NoSuchMount(
            f"{', '.join(others)}: mounted by another user (try sudo), or with another CKPTFS_RUN_DIR"
        )
    raise run_dir.NoSuchMount("no ckptfs mounts; start one with `ckptfs mount DIRECTORY`")


def or_only_mount(context: click.Context, parameter: click.Parameter, given: str | None) -> str:
    """Callback of an optional argument: replaces a missing value by `only_mount()`."""
    if given is not None or context.resilient_parsing:  # the shell is completing a word
        return given or ""
    return only_mount()


mountpoint_argument = click.argument("mountpoint", shell_complete=_complete_mountpoint)
optional_mountpoint = click.argument(
    "mountpoint", required=False, shell_complete=_complete_mountpoint
)
mountpoint_or_only = click.argument(
    "mountpoint", required=False, callback=or_only_mount, shell_complete=_complete_mountpoint
)
path_argument = click.argument("path", type=click.Path())
path_or_only_mount = click.argument(
    "path", required=False, callback=or_only_mount, type=click.Path()
)
paths_argument = click.argument("paths", nargs=-1, required=True, type=click.Path())
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
quiet_option = click.option("--quiet", "-q", is_flag=True, help="Print no progress and no summary.")
timeout_option = click.option(
    "--timeout", "timeout_s", type=Duration(), help="Give up after this time (10m, 90s)."
)
worker_timeout_option = click.option(
    "--timeout",
    "timeout_s",
    type=Duration(),
    default=30.0,
    show_default="30s",
    help="How long to wait for the new worker process.",
)
