"""Measures `ls`, `latest` and `wait` with many checkpoints and files: `python -m tests.benchmarks.commands`, as root.

The store is a directory. Each time includes the start of the command, and is also given as a multiple of the time of
`latest` for a run with one small checkpoint.
"""

import contextlib
import itertools
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import click

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.rows import print_rows
from tests.cluster.conftest import NodeMaker
from tests.fs.checkpoints.test_checkpoint_formats import archive
from tests.support import harness
from tests.support.harness import Mount
from tests.support.services.etcd import EtcdCluster

KINDS = ("one mount", "existing bucket", "node that does not publish")
RANKS = 4
COMMANDS = (("latest", "many"), ("ls", "many"), ("wait", "many"), ("ls", "."), ("latest", "large"))


def write_runs(top: Path, checkpoints: int, files: int) -> None:
    data = archive()
    for run, steps, ranks in (("small", 1, 1), ("many", checkpoints, RANKS), ("large", 1, files)):
        for step, rank in itertools.product(range(1, steps + 1), range(ranks)):
            if not rank:
                (top / run / f"step_{step}").mkdir(parents=True)
            (top / run / f"step_{step}/rank_{rank}.pt").write_bytes(data)


def time_of(mount: Mount, *arguments: object) -> float:
    command = [sys.executable, "-m", "mount.cli.main", *map(str, arguments)]
    began_s = time.perf_counter()
    subprocess.run(command, env=mount.env, stdout=subprocess.DEVNULL, check=True)
    return time.perf_counter() - began_s


@contextlib.contextmanager
def mounted(kind: str, directory: Path, checkpoints: int, files: int) -> Iterator[Mount]:
    """Yields a mount of which only the store has the contents."""
    (store := directory / "store").mkdir()
    options = ("--durable", f"file://{store}")
    with contextlib.ExitStack() as stack:
        if kind == "existing bucket":
            write_runs(store, checkpoints, files)
            yield stack.enter_context(contextlib.closing(Mount.start(extra_args=options)))
            return
        if kind == "one mount":
            writer = mount = Mount.start("4GiB", extra_args=options)
            stack.callback(mount.close)
        else:
            stack.callback((etcd := EtcdCluster(directory / "etcd", 1)).close)
            stack.callback((nodes := NodeMaker(etcd)).close)
            writer, mount = (
                nodes.add(name, *options, "--replicas", "0", size="4GiB") for name in "ab"
            )
        write_runs(writer.path, checkpoints, files)
        time_of(writer, "wait", writer.path)
        time_of(writer, "evict", "-r", writer.path)
        yield mount


@click.command(help=__doc__)
@click.option("--checkpoints", default=1000, show_default=True, help=f"of {RANKS} files, in `many`")
@click.option("--files", default=12_000, show_default=True, help="of the checkpoint in `large`")
@click.option("--rounds", default=5, show_default=True)
@click.option("--kind", "kinds", type=click.Choice(KINDS), multiple=True, default=KINDS)
@json_option
def main(as_json: bool, checkpoints: int, files: int, rounds: int, kinds: tuple[str, ...]) -> None:
    rows = []
    click.get_current_context().call_on_close(harness.close_all)
    for kind in kinds:
        with (
            tempfile.TemporaryDirectory(dir="/dev/shm") as directory,
            mounted(kind, Path(directory), checkpoints, files) as mount,
        ):
            for command, run in COMMANDS:
                times = [time_of(mount, command, mount.path / run) for _ in range(1 + rounds)]
                least = [time_of(mount, "latest", mount.path / "small") for _ in range(rounds)]
                ratios = [each / one for each, one in zip(times[1:], least, strict=True)]
                name = f"{kind}: {command} {run}"
                rows.append(Row(name, "s", False, {"first": times[:1], "later": times[1:]}))
                rows.append(Row(f"{name} / latest small", "x", False, {"later": ratios}))
    print_rows(rows, as_json)


if __name__ == "__main__":
    main()
