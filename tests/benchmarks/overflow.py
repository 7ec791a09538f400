"""Measures saves of three times the RAM under `ckptfs run --over`, in turns with the bare directory.

The job has no root. Its store is an ext4 in RAM, with a limited bandwidth.
Needs root, and the blkio controller of cgroups (version 1).
"""

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import click

from mount.bench.report import MOUNT, Row
from mount.console.output import json_option
from tests.benchmarks import overflow_job
from tests.benchmarks.rows import print_rows, row
from tests.mount.run.node.test_containers import UID, Account
from tests.support.harness import Mount
from tests.support.local_disk import MIB, LoopDisk, ThinDisk
from tests.support.waiting import wait_until

BLKIO = Path("/sys/fs/cgroup/blkio")


@contextlib.contextmanager
def limited(disk: LoopDisk, mib_s: int) -> Iterator[Path]:
    """Yields the list of processes that share this bandwidth to *disk*, in each direction."""
    group, device = BLKIO / f"ckptfs-bench-{os.getpid()}", disk.path.stat().st_dev
    members = group / "cgroup.procs"
    group.mkdir()
    try:
        for kind in ("read", "write"):
            limit = f"{os.major(device)}:{os.minor(device)} {mib_s * MIB}"
            (group / f"blkio.throttle.{kind}_bps_device").write_text(limit)
        os.chown(members, UID, UID)
        yield members
    finally:
        wait_until(lambda: not members.read_text(), "the job's end")
        group.rmdir()


def measure(case: str, mib: int, mib_s: int, rounds: int) -> list[Row]:
    with (
        contextlib.closing(Mount.prepare()) as node,
        contextlib.closing(ThinDisk(node.base, (rounds + 8) * mib * MIB)) as disk,
        limited(disk, mib_s) as members,
    ):
        os.chown(disk.path, UID, UID)
        job = shutil.copy(overflow_job.__file__, node.base)
        output = Account(node.base).run(
            f"""echo 0 > {members}; cd {disk.path}; mkdir covered bare
            ckptfs run --over covered --size {mib // 3}MiB -- python3 {job} covered bare {mib} {rounds} '{case}'"""
        )
    pairs = json.loads(output.partition("samples ")[2].splitlines()[0])
    mount_s, bare_s = map(list, zip(*pairs, strict=True))
    return [
        Row(case, "s", False, {MOUNT: mount_s, "bare directory": bare_s}),
        row(f"{case}: ratio to the bare directory", "x", *(own / bare for own, bare in pairs)),
    ]


@click.command(help=__doc__)
@click.option("--mib", default=120, show_default=True, help="size of a checkpoint")
@click.option("--mib-s", default=200, show_default=True, help="bandwidth of the store")
@click.option("--rounds", default=5, show_default=True, type=click.IntRange(1, 25))
@json_option
def main(as_json: bool, mib: int, mib_s: int, rounds: int) -> None:
    if not os.access(BLKIO, os.W_OK):
        raise click.ClickException(f"cannot write {BLKIO}: run as root, with cgroups of version 1")
    cases = overflow_job.SHARES
    print_rows([line for case in cases for line in measure(case, mib, mib_s, rounds)], as_json)


if __name__ == "__main__":
    main()
