"""Compares the simulation of large files with three real nodes and Ceph, at a small size. Needs root."""

import contextlib
import os
from unittest import mock

import click

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.rows import print_rows
from tests.benchmarks.thousand_nodes.large_files import (
    CPU_PER_FILE,
    MEMORY,
    Figures,
    process_figure,
    simulate,
)
from tests.benchmarks.thousand_nodes.site import cpu_s
from tests.cluster.conftest import NodeMaker
from tests.replicator.writeback.test_killed import S3
from tests.support import harness
from tests.support.services.etcd import EtcdCluster
from tests.support.services.rgw import Rgw
from tests.support.waiting import wait_until


def measure_real(each: int, mib: int) -> Figures:
    """Lets two nodes save *each* files. As in the simulation, the elected node stores none of them."""
    with contextlib.ExitStack() as stack:
        base = harness.session_base()
        bucket = S3(stack.enter_context(contextlib.closing(Rgw.start(base / "rgw"))))
        maker = NodeMaker(stack.enter_context(contextlib.closing(EtcdCluster(base / "etcd"))))
        stack.enter_context(mock.patch.dict(os.environ, bucket.environment))
        maker.settings, maker.options = "replicas = 0\n" + bucket.config, bucket.options
        for name in "abc":
            stack.callback(maker.add(name).close)
            wait_until(
                lambda: maker.mounts[0].status()["durable"]["publishing_node"], "the election"
            )
        elected, *writers = maker.mounts
        os.makedirs(elected.path / "run/step_1")
        pid, files = elected.worker_pid, each * len(writers)
        began_s = cpu_s(pid)
        for rank in range(files):
            (writers[rank % 2].path / f"run/step_1/rank_{rank}.pt").write_bytes(bytes(mib << 20))
        elected.cli("wait", "-q", str(elected.path))
        used_s = cpu_s(pid) - began_s
        return {CPU_PER_FILE: 1000 * used_s / files, MEMORY: process_figure(pid, "VmHWM") / 1024}


@click.command(help=__doc__)
@click.option("--each", default=16, help="files of each node", show_default=True)
@click.option("--mib", default=20, help="size of each file", show_default=True)
@json_option
def main(as_json: bool, each: int, mib: int) -> None:
    try:
        simulated, real = simulate(2, each, mib), measure_real(each, mib)
    finally:
        harness.close_all()
    rows = [
        Row(*name, False, {"real": [real[name]], "simulated": [simulated[name]]}) for name in real
    ]
    print_rows(rows, as_json)


if __name__ == "__main__":
    main()
