"""Prepares the directory of `--over`, and warns of programs that fail in its user namespace."""

import os
import re
from collections.abc import Sequence
from pathlib import Path

import click

from mount.run.node import opening
from mount.run.scheduler.allocation import script_at

# what fails, and a remedy, by the pattern of a call
_TOOLS = {
    r"(?:ssh|scp) (?![^;&|\n]*-F)": "ssh may refuse the site's configuration; pass -F /dev/null, or your own",
    r"rsync (?![^;&|\n]*--no-g)": "rsync -a cannot keep your other groups; pass --no-group",
    r"(?:chgrp|newgrp|sudo) ": "chgrp, newgrp and sudo fail; run them before or after `ckptfs run`",
}


def require_directory(path: str, *, may_create: bool) -> None:
    """Creates a missing directory, but not its parents: their filesystem may be unmounted. Raises click.UsageError."""
    if "\r" in path:
        raise click.UsageError(
            f"--over {path!r}: has a carriage return; save the script with Unix line endings"
        )
    if not path:
        raise click.UsageError("--over: the path is empty; check the variable in your script")
    cause = ""
    if may_create and not os.path.lexists(path):
        try:
            os.mkdir(path)
            opening.remark(f"created {os.path.abspath(path)}")
        except FileNotFoundError:
            cause = ", and its parent is missing"
        except OSError as error:  # another node may have been first
            cause = f" ({error.strerror})"
    if not os.path.isdir(path):
        raise click.UsageError(
            f"--over {path}: not a directory{cause}; create it, or use --durable"
        )


def tool_warnings(command: Sequence[str]) -> list[str]:
    """Returns warnings for a command that runs in a user namespace. Also reads its shell script."""
    text = "\n".join([" ".join(command), *map(script_at, command[:2])])
    return [
        f"in the job's user namespace, {warning}"
        for call, warning in _TOOLS.items()
        if re.search(rf"^[^#\n]*(?<![\w.=-]){call}", text, re.MULTILINE)
    ]


def tilde_warnings(command: Sequence[str], directory: Path) -> list[str]:
    """Warns if a command gets the covered directory as ~/run. Unlike --over, most programs do not expand it."""
    for word in command:
        if not (path := word.rpartition("=")[2]).startswith("~/"):
            continue
        if Path(os.path.realpath(os.path.expanduser(path))).is_relative_to(directory):
            cause = "unless the command expands the ~ itself, it uses a folder named ~ instead"
            return [f"{word}: {cause}; write $HOME"]
    return []
