"""Generates docs/commands.md from the command-line interface: `python docs/make_commands.py`."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import click

PAGE = Path(__file__).with_name("commands.md")
sys.path.insert(0, str(PAGE.parents[1]))

from mount.cli.main import TASKS, cli  # noqa: E402

HEAD = """# Commands

Every command has `--help`. `--json` prints JSON for scripts, and `-q` (`--quiet`) no progress and no summary. A failure
is one line on stderr that says what failed, on what, and what to do. With `--json` it is also
`{"error": ..., "exit_status": ...}` on stdout.
`mount` adds the `code` `store_owned` if another mount has claimed the store, or `store_changed` if one has used it
since this arena was mounted.

| exit status | meaning |
| --- | --- |
| 0 | success |
| 1 | failed |
| 2 | wrong usage or configuration |
| 3 | no such mount, or its supervisor has died |
| 4 | busy: the mountpoint or the name is in use, or files are open |
| 5 | timed out |
| 6 | some data is not in the object store or on another node |
| 7 | `latest` cannot tell: the directory or a checkpoint cannot be read |
| 130 | interrupted |
"""
# HEAD explains these options, so the section of a command names them only in its usage
COMMON_OPTIONS = {
    ("--json", "Print JSON."): "[--json]",
    ("-q, --quiet", "Print no progress and no summary."): "[-q]",
}


def walk(command: click.Command, name: str) -> Iterator[tuple[str, click.Command]]:
    """Yields a command and all commands below it, each with its full name."""
    yield name, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for each in command.list_commands(context):
            subcommand = command.get_command(context, each)
            assert subcommand is not None
            if not subcommand.hidden:
                yield from walk(subcommand, f"{name} {each}")


def format_section(name: str, command: click.Command) -> str:
    """Returns the section about one command: usage, description and options."""
    context = click.Context(command, info_name=name)
    text = re.sub(r"\n *(?=\S)", "\n", (command.help or "").replace("\b\n", "").strip())
    # an example with at most one argument only repeats the usage
    text = re.sub(rf"\n+Example: {name}( \S+)?$", "", text)
    text = re.sub(r"^Example: (.+)$", r"Example: `\1`", text, flags=re.MULTILINE)
    options = [
        record
        for each in command.params
        if isinstance(each, click.Option)
        and each.name != "help"
        and (record := each.get_help_record(context))
    ]
    common = [COMMON_OPTIONS[each] for each in options if each in COMMON_OPTIONS]
    options = [each for each in options if each not in COMMON_OPTIONS]
    pieces = [
        each for each in command.collect_usage_pieces(context) if options or each != "[OPTIONS]"
    ]
    usage = " ".join([name, *common, *pieces])
    lines = [f"## {name.removeprefix('ckptfs ')}", "", f"`{usage}`", "", text, ""]
    if options:
        lines += [format_option(option, meaning) for option, meaning in options]
        lines.append("")
    return "\n".join(lines)


def format_option(option: str, meaning: str) -> str:
    """Returns an item of a list, with ranges and defaults in words instead of click's notation."""
    meaning = re.sub(r"; x>=[01](?=\])| +\[x>=[01]\]", "", meaning)
    meaning = re.sub(r"(\d+)<=x<=(\d+)", r"\1 to \2", meaning)
    meaning = re.sub(r"default: \((\w+)\)", r"default: \1", meaning)
    return f"- `{option.replace('INTEGER RANGE', 'INTEGER')}`: {' '.join(meaning.split())}"


def page() -> str:
    """Returns the text of docs/commands.md."""
    subcommands = list(walk(cli, "ckptfs"))[1:]
    tasks = "| to | commands |\n| --- | --- |\n"
    for task, names in TASKS.items():
        tasks += f"| {task.lower()} | {', '.join(f'[{name}](#{name})' for name in names)} |\n"
    return "\n".join([HEAD, tasks, *(format_section(name, each) for name, each in subcommands)])


if __name__ == "__main__":
    PAGE.write_text(page())
