"""Measures SQLite on one node of a cluster of two, beside the previous release, in turns. Needs root."""

import contextlib
import sqlite3
import time
from collections import defaultdict

import click

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.rows import print_rows
from tests.support import harness
from tests.upgrade.installing import PREVIOUS, code_of

INSERT, SELECT = "insert into steps values (randomblob(100))", "select max(rowid) from steps"
# journal mode, statement, statements for each connection
WORK = {
    "commit": ("delete", INSERT, 100),
    "query": ("delete", SELECT, 100),
    "connect and commit": ("delete", INSERT, 1),
    "commit in WAL mode": ("wal", INSERT, 100),
    "query in WAL mode": ("wal", SELECT, 100),
}
STATEMENTS = 100


def measure(path, mode, statement, at_once):
    """Returns the milliseconds for one statement."""

    def connect():
        return contextlib.closing(sqlite3.connect(path, isolation_level=None))

    with connect() as database:
        database.execute(f"pragma journal_mode={mode}")
        database.execute("create table steps as select randomblob(200000)")
    began_s = time.monotonic()
    for _ in range(STATEMENTS // at_once):
        with connect() as database:
            for _ in range(at_once):
                database.execute(statement).fetchall()
    took_s = time.monotonic() - began_s
    path.unlink()
    return took_s * 1000 / STATEMENTS


def start_node(stack, lab, commit, name, lane):
    options = (
        "--cluster",
        f"{lab.etcd.url}/{commit}",
        "--node",
        name,
        "--tls",
        str(lab.certificates / name),
    )
    prefix = "env", f"PYTHONPATH={code_of(commit)}"
    mount = harness.Mount.start(lane=lane, extra_args=options, prefix=prefix)
    return stack.enter_context(contextlib.closing(mount))


@click.command(help=__doc__)
@click.option("--rounds", default=5, show_default=True)
@click.option("--lane", type=click.Choice(["passthrough", "plain"]), default="passthrough")
@json_option
def main(as_json, rounds, lane):
    rows = defaultdict(lambda: defaultdict(list))
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        lab, variants = Lab(stack), []
        for label, commit in (("this version", None), ("previous release", PREVIOUS)):
            start_node(stack, lab, commit, "a", lane)
            (run := start_node(stack, lab, commit, "b", lane).path / "run").mkdir()
            variants.append((label, run / "steps.db"))
        for _ in range(rounds):
            for name, work in WORK.items():
                for label, path in variants:
                    rows[name][label].append(measure(path, *work))
            variants.reverse()
    print_rows([Row(name, "ms", False, dict(each)) for name, each in rows.items()], as_json)


if __name__ == "__main__":
    main()
