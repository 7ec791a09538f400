"""Finds the commands in documents, as a reader would type them.

A block of commands is indented by four spaces (or fenced as sh) and begins with a known command. HTML comments directly
before it are instructions for the tests:

    <!-- not run: REASON -->     do not run this block
    <!-- before: COMMAND -->     run COMMAND first
    <!-- may fail: REASON -->    the last command may fail
"""

import re
from pathlib import Path
from typing import NamedTuple

COMMANDS = frozenset(
    "ckptfs python python3 ./examples/quickstart.sh ./examples/three_nodes.sh ./tests/run.sh mkdir mv mount umount"
    " setfattr getfattr apt-get ln kill ls head sha256sum kubectl systemctl install journalctl docker curl aws pip jq"
    " examples/deploy/torchrun.sh /opt/ckptfs/bin/pip sudo CKPTFS_SIZE=50% sync pytest".split()
)
_COMMENT = re.compile(r"<!-- (not run|before|may fail): (.*?) -->", re.DOTALL)


class Block(NamedTuple):
    """One block. *line*: its first line, from 1. *before*, *not_run*, *may_fail*: from the comments before it."""

    path: Path
    line: int
    commands: tuple[str, ...]
    before: tuple[str, ...]
    not_run: str
    may_fail: str


def blocks_of(path: Path) -> list[Block]:
    """Returns all blocks of a document, in order."""
    lines = path.read_text().splitlines()
    found: list[Block] = []
    notes: list[tuple[str, str]] = []
    at = 0
    while at < len(lines):
        line = lines[at]
        if line.startswith("<!--"):
            text = line
            while "-->" not in text:
                at += 1
                text += " " + lines[at]
            notes += [(found[1], found[2]) for found in _COMMENT.finditer(text)]
            at += 1
            continue
        fence = re.fullmatch(r"```(\w*)", line)
        if fence:
            begin, at = at, at + 1
            inside = []
            while lines[at] != "```":
                inside.append(lines[at])
                at += 1
            at += 1
            if fence[1] in ("sh", "bash"):
                found.append(_block(path, begin + 2, inside, notes))
            notes = []
            continue
        if line.startswith("    ") and (at == 0 or not lines[at - 1].strip()):
            begin, inside = at, []
            while at < len(lines) and (lines[at].startswith("    ") or not lines[at].strip()):
                inside.append(lines[at][4:])
                at += 1
            if _is_command(inside):
                found.append(_block(path, begin + 1, inside, notes))
            notes = []
            continue
        if line.strip():
            notes = []
        at += 1
    return found


def _is_command(inside: list[str]) -> bool:
    first = next((line for line in inside if line.strip() and not line.startswith("#")), "")
    return bool(first) and first.split()[0] in COMMANDS


def _block(path: Path, line: int, inside: list[str], notes: list[tuple[str, str]]) -> Block:
    commands: list[str] = []
    for each in inside:
        if commands and commands[-1].endswith("\\"):
            commands[-1] = commands[-1][:-1] + " " + each.strip()
        elif each.strip() and not each.startswith("#"):
            commands.append(each)
    texts = {kind: " ".join(text.split()) for kind, text in notes}
    before = tuple(text for kind, text in notes if kind == "before")
    return Block(
        path, line, tuple(commands), before, texts.get("not run", ""), texts.get("may fail", "")
    )
