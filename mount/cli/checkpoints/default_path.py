"""The path that `ls` and `latest` use if they are given none."""

import click

from mount.console.output import only_mount
from mount.login.places import plain_store
from mount.system import run_dir


def or_default_path(context: click.Context, parameter: click.Parameter, given: str | None) -> str:
    """Callback of an optional argument: the working directory if it is on a mount, or else the only mount."""
    if given is not None or context.resilient_parsing:
        return given or ""
    try:
        run_dir.find_by_path(".")
    except run_dir.NoSuchMount as error:
        try:
            return only_mount()
        except run_dir.NoSuchMount:
            if plain_store(".") is None:
                raise
        except click.UsageError as several:
            raise run_dir.NoSuchMount(f"{error}; {several.message}") from None
    return "."
