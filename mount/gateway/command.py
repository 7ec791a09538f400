"""`ckptfs gateway hyperpod`, `gateway export`."""

import logging
from pathlib import Path

import click

from mount.config.settings import parse_address
from mount.console.output import CommandGroup

PORT = 9200


@click.group(cls=CommandGroup, short_help="Serve clients of other checkpoint stores.")
def gateway() -> None:
    """Serve clients of other checkpoint stores, and convert the checkpoints that they save.

    Example: ckptfs gateway hyperpod /ckpt/hyperpod
    """


@gateway.command()
@click.argument(
    "directory", type=click.Path(path_type=Path, exists=True, file_okay=False, writable=True)
)
@click.option(
    "--listen",
    default=f"127.0.0.1:{PORT}",
    show_default=True,
    metavar="HOST[:PORT]",
    help="Address to listen on.",
)
@click.option("--no-reset", is_flag=True, help="Refuse to delete whole namespaces.")
def hyperpod(directory: Path, listen: str, no_reset: bool) -> None:
    """Serve Amazon's client for HyperPod managed tiered checkpointing, and store its checkpoints below DIRECTORY.

    Clients send no credentials: anyone who can reach the address can read and delete these checkpoints.

    Example: ckptfs gateway hyperpod /ckpt/hyperpod
    """
    from mount.gateway.hyperpod import serve  # slow to import

    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s"
    )
    address = parse_address("--listen", listen, PORT, "write HOST or HOST:PORT")
    serve(directory, address, may_reset=not no_reset)


@gateway.command()
@click.argument("namespace", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.argument("step", type=click.IntRange(min=0))
@click.argument("destination", type=click.Path(path_type=Path))
def export(namespace: Path, step: int, destination: Path) -> None:
    """Convert a step that Amazon's client has saved to a plain DCP checkpoint in DESTINATION.

    NAMESPACE is a directory in the gateway's DIRECTORY. torch.distributed.checkpoint.load can read DESTINATION without
    Amazon's package. The files are hard links, so they need no extra space.

    Example: ckptfs gateway export /ckpt/hyperpod/my-run 100 /ckpt/my-run/step_100
    """
    from mount.gateway import shards

    store = shards.Shards(namespace.absolute().parent)
    shards.export(store, namespace.absolute().name, str(step), destination)
    click.echo(f"step {step} of {namespace} is now a DCP checkpoint in {destination}")
