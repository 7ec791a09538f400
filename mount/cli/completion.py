"""`ckptfs completion`: prints shell completion scripts."""

import click
from click.shell_completion import get_completion_class

VARIABLE = "_CKPTFS_COMPLETE"
SHELLS = ("bash", "zsh", "fish")


@click.command(short_help="Print a shell completion script.")
@click.argument("shell", type=click.Choice(SHELLS))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print the completion script for SHELL. It completes commands, options, mountpoints and paths.

    Example: ckptfs completion bash > /etc/bash_completion.d/ckptfs
    """
    kind = get_completion_class(shell)
    assert kind is not None
    click.echo(kind(context.find_root().command, {}, "ckptfs", VARIABLE).source())
