"""SQLite on real mounts: used from two nodes, and after the loss of its node."""

import contextlib
import os
import sqlite3
import subprocess
import sys

import pytest

from tests.cluster.replication.test_copies import members_of, state, wait_replicated
from tests.cluster.replication.test_logs import previous_copies
from tests.support.waiting import wait_until

MODES = ("delete", "persist", "wal")
JOB = """
import sqlite3, sys, threading
def work(path):
    database = sqlite3.connect(path, isolation_level=None)
    database.execute("pragma journal_mode=" + path.rpartition("/")[2])
    database.execute("insert into steps values (zeroblob(16 << 20))")
for path in sys.argv[1:]:
    threading.Thread(target=work, args=(path,)).start()
"""
COMMITS = """
import itertools, os, sqlite3, sys
databases = [sqlite3.connect(path, isolation_level=None) for path in sys.argv[1:]]
for database, path in zip(databases, sys.argv[1:]):
    database.execute("pragma journal_mode=" + path.rpartition("/")[2])
    database.execute("pragma wal_autocheckpoint=7")
    database.execute("create table ballast as select randomblob(3 << 20)")
for step in itertools.count(2):
    for database in databases:
        database.execute("insert into steps values (?)", (step,))
    print(step, flush=True)
"""


def connect(path):
    return contextlib.closing(sqlite3.connect(path, isolation_level=None, uri=True))


def create(path, mode="delete"):
    with connect(path) as database:
        database.execute(f"pragma journal_mode={mode}")
        database.execute("create table steps as select 1")


def steps(path):
    with connect(path) as database:
        database.execute("pragma busy_timeout=60000")  # the locks of a lost node end with its lease
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        return [step for (step,) in database.execute("select * from steps")]


def test_sqlite_loses_no_commit_to_an_outdated_connection(nodes):
    one, two = nodes.add("a"), nodes.add("b")
    create(one.path / "db")
    with connect(one.path / "db") as first, connect(f"file:{two.path}/db?nolock=1") as second:
        for step in (2, 3):
            first.execute("insert into steps values (?)", (step,))
            with pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
                second.execute("insert into steps values (0)")
    assert steps(one.path / "db") == steps(two.path / "db") == [1, 2, 3]
    assert "changes of db were lost" in two.cli("status", str(two.path)).stdout
    # a reader on another node does not divide the connections of the writer
    with connect(one.path / "db") as first:
        first.execute("insert into steps values (4)")
        assert steps(two.path / "db")[-1] == 4
        wait_until(lambda: state(two.path / "db") != "writing", "the reader's release")
        with connect(one.path / "db") as second:
            second.execute("insert into steps values (5)")
            first.execute("insert into steps values (6)")
    assert steps(one.path / "db")[-3:] == [4, 5, 6]


@pytest.mark.long
def test_sqlite_opens_after_its_newest_version_was_lost(nodes):
    nodes.settings += "peer_mib_s = 0.1\n"  # the large versions are never copied
    two, one = nodes.add("a"), nodes.add("b")
    wait_until(lambda: len(members_of(one)) == 2, "all nodes")
    for mode in MODES:
        create(one.path / mode, mode)
    wait_replicated(one.path, mount=one)
    command = [sys.executable, "-c", JOB, *(one.path / mode for mode in MODES)]
    with subprocess.Popen(command) as job:
        try:
            paths = [two.path / name for name in ("delete", "persist", "wal-wal")]
            wait_until(
                lambda: all(path.exists() and path.stat().st_size > 16 << 20 for path in paths),
                "the fsyncs of the commits",
            )
            wait_until(lambda: len(previous_copies(two)) >= 2, "the previous copies")
            two.wait_new_worker(two.kill_worker())
            one.kill_supervisor()
        finally:
            job.kill()
    os.listdir(two.path)
    for mode in MODES:
        with connect(two.path / mode) as database:
            database.execute("insert into steps values (2)")
        assert steps(two.path / mode) == [1, 2]
    assert "changes of delete were lost" in two.cli("status", str(two.path)).stdout


@pytest.mark.long
@pytest.mark.parametrize("commits", [5, 12, 30])
def test_sqlite_loses_no_commit_with_its_node(nodes, commits):
    two, one = nodes.add("a"), nodes.add("b")
    wait_until(lambda: len(members_of(one)) == 2, "all nodes")
    for mode in MODES:
        create(one.path / mode, mode)
    command = [sys.executable, "-c", COMMITS, *(one.path / mode for mode in MODES)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as job:
        try:
            lines = [job.stdout.readline() for _ in range(commits)]
            one.kill_supervisor()
        finally:
            job.kill()
        last = int([*lines, *job.stdout][-1])
    for mode in MODES:
        assert steps(two.path / mode)[:last] == list(range(1, last + 1)), mode
