"""A job with the mount and another program commit to one file. Each commit stays, or its job fails."""

import fcntl
import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from mount.system.exit_status import EXIT_NOT_DURABLE
from tests.mount.run.test_directory_is_truth import bare, start_on
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
long = pytest.mark.long
on_nodes = pytest.mark.parametrize(
    "nodes", ["a", pytest.param("ab", marks=[long, pytest.mark.services])]
)

REMEDY = "keep a shared file outside the directory of --over"
PRELUDE = """
import os, sqlite3, subprocess
def pause(line, flag):
    print(line, flush=True)
    subprocess.run(f"until [ -e $SHARED/{flag} ]; do sleep 0.05; done", shell=True)
def stored(): subprocess.run(["ckptfs", "wait", "."], check=True)
def connect(name):
    db = sqlite3.connect(name, isolation_level=None)
    db.execute("select * from trials").fetchall()
    return db
def commit(db): db.execute("insert into trials values ('job')")
def count(file):
    print("job", len(open(file.name).readlines()), file=file, flush=True)
    os.fsync(file.fileno())
"""


def python(site, text):
    path = site.base / f"program-{len(site.tasks)}.py"
    path.write_text(PRELUDE + text)
    return f"{sys.executable} -S {path}"


def sql(path, *statements):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        return [row[0] for statement in statements for row in db.execute(statement)]


def create(path, mode="delete"):
    sql(path, f"pragma journal_mode={mode}", "create table trials (who)")


def commit(path):
    sql(path, "insert into trials values ('other')")


def trials(path):
    return sql(path, "select * from trials")


def fork_of(path):
    (fork,) = path.parent.glob(f".{path.name}.conflict-{'?' * 16}")
    return fork


def failure_of(tasks):
    statuses = [task.wait() for task in tasks]
    output = "".join(task.output for task in tasks)
    assert max(statuses) == EXIT_NOT_DURABLE and REMEDY in output, output
    return output


@on_nodes
def test_job_fails_and_both_versions_stay(site, nodes):
    modes = {"study": "delete", "model.bin": "truncate", "ahead": "wal", "connected": "wal"}
    for name, mode in modes.items():
        create(site.store / name, mode)
    bare(site.store, "echo first | tee journal > journal.log")
    connected = sqlite3.connect(site.store / "connected", isolation_level=None)
    connected.execute("select * from trials").fetchall()
    program = f"""
dbs, files = [*map(connect, {[*modes]})], [open(name, "a") for name in ("journal", "journal.log")]
pause("ready", "go")
for _ in range(2): [*map(commit, dbs), *map(count, files)]
for each in dbs + files: each.close()
stored(); commit(db := connect("study")); db.close()"""
    tasks = start_on(site, nodes, f"{python(site, program)}; save 1")
    for name in modes.keys() - {"connected"}:
        commit(site.store / name)
    bare(site.store, "echo other 1 | tee -a journal journal.log")
    site.flag("go")
    output = failure_of(tasks)
    with closing(connected):
        connected.execute("insert into trials values ('other')")
    for path in map(site.store.joinpath, modes):
        own = ["job"] * (3 if path.name == "study" else 2)
        assert (trials(path), trials(fork_of(path))) == (["other"], own), path
        assert fork_of(path).name in output
    for path in site.store.glob("journal*"):
        assert path.read_text() == "first\nother 1\n"
        assert fork_of(path).read_text() == "first\njob 1\njob 2\n"
    assert (site.store / "latest").read_text() == "step_1"


@on_nodes
def test_turns_and_readers_fail_no_job(site, nodes):
    for name in ("turns", "watched", "only-read", "unchanged"):
        create(site.store / name)
    create(site.store / "ahead", "wal")
    inode = (site.store / "unchanged").stat().st_ino
    program = """
def turn():
    for name in ("turns", "ahead", "watched"): commit(db := connect(name)); db.close()
    open("journal").close()
    with open("journal", "a") as file: count(file)
turn(); connect("unchanged").close(); stored()
reader = connect("only-read"); pause("ready", "go"); reader.close(); turn()"""
    tasks = start_on(site, nodes, f"touch journal; {python(site, program)}")
    for name in ("turns", "ahead", "only-read"):
        commit(site.store / name)
    bare(site.store, "echo other 1 >> journal")
    with open(site.store / "watched", "rb") as reader:
        fcntl.lockf(reader, fcntl.LOCK_SH)
        site.flag("go")
        assert "conflict" not in "".join(task.succeeds() for task in tasks)
    assert trials(site.store / "turns") == trials(site.store / "ahead") == ["job", "other", "job"]
    assert trials(site.store / "watched") + trials(site.store / "only-read") == [
        "job",
        "job",
        "other",
    ]
    assert (site.store / "journal").read_text() == "job 0\nother 1\njob 2\n"
    assert (site.store / "unchanged").stat().st_ino == inode


@long
def test_commit_that_no_time_shows_is_not_overwritten(site):
    """One transaction is still open, and one has ended within the second of the job's read."""
    for path in (locked := site.store / "locked", coarse := site.store / "coarse"):
        create(path)
    os.utime(coarse, (5, 5))
    program = (
        'dbs = connect("locked"), connect("coarse"); pause("ready", "go"); [*map(commit, dbs)]'
    )
    tasks = start_on(site, "a", python(site, program))
    commit(coarse)
    os.utime(coarse, (5, 5))
    with closing(sqlite3.connect(locked, isolation_level=None)) as db:
        db.execute("begin immediate")
        site.flag("go")
        failure_of(tasks)
        db.execute("insert into trials values ('other')")
        db.execute("commit")
    for path in (locked, coarse):
        assert (trials(path), trials(fork_of(path))) == (["other"], ["job"])


@long
def test_fork_of_a_killed_job_has_the_database_of_its_log(site):
    create(path := site.store / "study", "wal")
    program = 'db = connect("study"); pause("ready", "go"); commit(db); pause("", "never")'
    (task,) = start_on(site, "a", python(site, program))
    commit(path)
    site.flag("go")
    task.until_printed(REMEDY)
    wait_until(lambda: list(site.store.glob(f".study.conflict-{'?' * 16}")), "the database")
    wait_until(lambda: any(log.stat().st_size > 32 for log in site.store.glob(".*-wal")), "its log")
    task.kill_all()
    assert (trials(path), trials(fork_of(path))) == (["other"], ["job"])


@on_nodes
def test_update_that_builds_on_an_old_read_fails_the_job(site, nodes):
    bare(site.store, "echo first | tee rewritten renamed appended config.yaml all.log")
    # the mount follows no change of a file that is open
    script = """cat *; exec 4< rewritten 5< renamed 7>> all.log; sleep 6; echo ready; await go
        old=$(cat rewritten); exec 4<&-; printf '%s\\njob\\n' $old > rewritten
        { cat renamed; echo job; } > new; mv new renamed
        cat appended; echo job >> appended; echo job > config.yaml; echo job >&7"""
    tasks = start_on(site, nodes, script)
    bare(site.store, "echo other | tee -a *")
    site.flag("go")
    failure_of(tasks)
    for path in map(site.store.joinpath, ("rewritten", "renamed")):
        assert (path.read_text(), fork_of(path).read_text()) == ("first\nother\n", "first\njob\n")
    assert (
        bare(site.store, "cat config.yaml all.log appended") == "job\n" + "first\nother\njob\n" * 2
    )


@long
def test_job_fails_if_both_sides_have_created_its_journal(site):
    update = python(site, 'count(open("journal", "a"))')
    script = f"(exec > journal; echo ready >&2; await go; echo job 0); ckptfs wait .; {update}"
    tasks = start_on(site, "a", script)
    bare(site.store, "echo other 0 > new; mv new journal")
    site.flag("go")
    failure_of(tasks)
    assert bare(site.store, "cat journal .journal.conflict-*") == "job 0\njob 1\nother 0\n"


@long
def test_fork_does_not_wait_for_a_sidecar_of_the_other_program(site):
    create(path := site.store / "study")
    bare(site.store, "echo index > study-shm")
    program = 'os.stat("study-shm"); db = connect("study"); pause("ready", "go"); commit(db)'
    tasks = start_on(site, "a", python(site, program))
    commit(path)
    site.flag("go")
    assert "not uploaded" not in failure_of(tasks)
    assert (site.store / "study-shm").read_text() == "index\n"


@long
def test_lock_of_each_side_ends_only_with_its_owner(site):
    bare(site.store, "echo first > journal")
    program = """
os.symlink("job", "journal.lock"); stored()
with open("journal", "a") as file: pause("ready", "go"); count(file)
stored(); os.unlink("journal.lock"); stored(); pause("unlocked", "again")
os.symlink("job", "journal.lock"); stored(); os.unlink("journal.lock")"""
    tasks = start_on(site, "a", python(site, program))
    bare(site.store, "echo other >> journal")
    site.flag("go")
    tasks[0].until_printed("unlocked")
    (lock := site.store / "journal.lock").symlink_to("other")
    site.flag("again")
    failure_of(tasks)
    assert os.readlink(lock) == "other"


@long
def test_transactions_that_cross_an_upload_keep_both_versions(site):
    """The other program takes no lock that an upload knows. It reads before the upload, and writes right after it."""
    names = "rewritten", "renamed", "open", "extended", "alone"
    bare(site.store, f"echo first | tee {' '.join(names)}")
    update = f"""
pause("ready", "go")
for name in {names}:
    text = open(name).read()
    with open(name, "w") as file: file.write("job\\n" + text)"""
    owner = start_on(site, "a", python(site, update))
    script = """exec 5>> open; touch ../go
        stored() { timeout 120 sh -c "until grep -q job $1; do sleep 0.05; done"; sleep 0.5; }
        (stored rewritten; echo other > rewritten) & (stored renamed; echo other > new; mv new renamed) &
        (stored open; echo other >&5) & (stored extended; echo other >> extended) & wait"""
    bare(site.store, script)
    output = failure_of(owner)
    for path in map(site.store.joinpath, names[:2]):
        assert (path.read_text(), fork_of(path).read_text()) == ("other\n", "job\nfirst\n")
        assert fork_of(path).name in output
    assert bare(site.store, "cat open .open.conflict-*") == "job\nfirst\nfirst\nother\n"
    assert "conflict: extended" not in output and "conflict: alone" not in output


@long
@on_nodes
def test_version_that_arrives_between_a_read_and_a_write_is_kept(site, nodes):
    names = "rewritten renamed read-again never-read unchanged own"
    bare(site.store, f"echo first | tee {names}")
    script = """cat rewritten renamed read-again unchanged own; echo second >> own; echo ready; await go
        until [ "$(stat -c %s re* never-read | uniq)" = 12 ]; do sleep 0.05; done
        cat read-again; echo job | tee rewritten read-again never-read unchanged own > new; mv new renamed"""
    tasks = start_on(site, nodes, script)
    bare(site.store, "echo other | tee -a re* never-read")
    site.flag("go")
    for task in tasks:
        task.wait()
    kept = {path.name.split(".")[1]: path for path in site.store.glob(".*.conflict-*")}
    assert sorted(kept) == ["never-read", "renamed", "rewritten"]
    for path in kept.values():
        assert path.read_text() == "first\nother\n"
        assert path.name in "".join(task.output for task in tasks)
    assert bare(site.store, f"cat {names}") == "job\n" * 6


LOCKED_UPDATES = {
    "flock": "flock mutex sh -c 'old=$(cat count); echo $old job > count'",
    "slow job": "flock mutex sh -c 'old=$(cat count); sleep 6; echo $old job > count'",
    "truncated lock": "(flock 9; old=$(cat count); sync mutex; echo $old job > count) 9> mutex",
    "stored, then renamed": "flock mutex sh -c 'echo $(cat count) job > new; sync new; mv new count'",
}


@long
@pytest.mark.parametrize("how", LOCKED_UPDATES)
@pytest.mark.parametrize("where", ["bare", "mount"])
def test_slow_update_under_a_lock_of_another_name_undoes_none_of_the_job(site, where, how):
    bare(site.store, "echo first > count; touch mutex")
    update = LOCKED_UPDATES[how]
    if where == "mount":
        (task,) = start_on(site, "a", f"echo ready; await go; {update}")
    with open(site.store / "mutex", "w" if "truncated" in how else "r") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        old = (site.store / "count").read_text()
        if where == "mount":
            site.flag("go")
            failure_of([task])  # it outlasts the watch of its upload
        else:
            task = subprocess.Popen(["sh", "-c", update], cwd=site.store)
        (site.store / "count").write_text(f"{old} other")
        assert os.path.samestat(os.fstat(lock.fileno()), (site.store / "mutex").stat())
    task.wait()
    assert any("job" in path.read_text() for path in site.store.glob("*count*"))
    assert not list(site.store.glob(".mutex*"))
