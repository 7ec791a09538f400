"""Prepares the directory of `--over`."""

import os

import click

from mount.run.node import opening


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
