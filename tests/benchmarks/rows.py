"""Prints measurements in the same form as `ckptfs bench`."""

from mount.bench.mounts.measure import run_and_print
from mount.bench.report import MOUNT, BenchReport, Row
from mount.bench.targets import describe_machine


def row(name, unit, *samples):
    return Row(name, unit, False, {MOUNT: list(samples)})


def print_rows(rows, as_json):
    run_and_print(lambda progress: BenchReport(describe_machine(), {}, rows, []), as_json)
