"""Generates docs/commands.md from the command-line interface: `python docs/make_commands.py`."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import click

PAGE = Path(__file__).with_name("commands.md")
sys.path.insert(0, str(PAGE.parents[1]))

from mount.cli.main import TASKS, cli  # noqa: E402

HEAD = """# Commands

`ckptfs COMMAND --help` explains each option and the output. `--json` prints JSON for scripts, and `-q` no progress and
no summary. A failure is one line on stderr. With `--json` it is also `{"error": ..., "exit_status": ...}` on stdout.
`mount` adds the `code` `store_owned` if another mount owns the store, or `store_changed` if one has used it
since this cache was mounted.

| exit status | meaning |
| --- | --- |
| 0 | success |
| 1 | failed |
| 2 | wrong usage or configuration |
| 3 | no such mount, or its supervisor has died |
| 4 | busy: the mountpoint or the name is in use, or files are open |
| 5 | timed out |
| 6 | some data is not in the store or on another node |
| 7 | `latest` or `wait` cannot tell. Try again, and do not start the job from the beginning |
| 130 | interrupted |
"""
IN_FULL = "ckptfs run"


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
    """Returns the section about one command: its usage and summary, or all of its help."""
    context = click.Context(command, info_name=name)
    text = re.sub(r"\n *(?=\S)", "\n", (command.help or "").replace("\b\n", "").strip())
    options = [
        each
        for each in command.params
        if isinstance(each, click.Option) and each.name != "help" and not each.hidden
    ]
    pieces = command.collect_usage_pieces(context)
    if name == IN_FULL:
        items = "\n".join(format_option(*each.get_help_record(context)) for each in options)
        paragraphs = [re.sub(r"^Example: (.+)$", r"Example: `\1`", text, flags=re.MULTILINE), items]
    else:
        flags = [format_flag(each, context) for each in options]
        pieces = [*flags, *(each for each in pieces if each != "[OPTIONS]")]
        paragraphs = [text.partition("\n\n")[0]]
    usage = " ".join([name, *pieces])
    return "\n\n".join([f"## {name.removeprefix('ckptfs ')}", f"`{usage}`", *paragraphs]) + "\n"


def format_flag(option: click.Option, context: click.Context) -> str:
    """Returns an option as a line of usage shows it."""
    flag = "/".join([max(option.opts, key=len), *option.secondary_opts])
    if not option.is_flag:
        flag += "=" + option.make_metavar(context).removesuffix(" RANGE")
    return flag if option.required else f"[{flag}]"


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
