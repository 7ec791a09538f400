"""A user works in a covered directory, between two jobs and during one. The oracle is a bare directory."""

import itertools
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from fs.storage.directory.store import DirectoryStore
from mount.run.restart.earlier_start import catch_up
from mount.system.run_dir import RunDir
from replicator.writeback.others.store_watch import INTERVAL_S
from tests.mount.run.test_alone import HOURLY
from tests.s3.bucket import PREFIX, Bucket
from tests.support.faults import STOPPED_TIMERS
from tests.support.services.rgw import REGION

pytestmark = pytest.mark.mount
long = pytest.mark.long

TOOLS = """
save() { mkdir step_$1; for f in model optim; do yes $f $1 $2 | head -c 99999 > step_$1/$f.data; done
    printf step_$1 > latest; }
look() { find . -mindepth 1 -name .ckptfs-tier -prune -o -printf '%p %m\\n' -type f -exec cksum {} ';' | sort; }
"""
BEFORE = "echo lr=1 > config.yaml; echo one > slurm-7.out; mkdir data; echo 1 | tee data/a > data/b"
UPLOADED = "look > /dev/null; for n in 1 2 3; do save $n; ckptfs persist .; ckptfs wait . --timeout 1m; done"
PENDING = {"nothing": "true", "save": "save 4", "rotation": "save 4; rm -r step_3"}
HARMLESS = [
    "echo two >> slurm-7.out; echo new > slurm-8.out",
    "echo lr=22 > config.yaml",
    "rm -r step_1",
    "mv data inputs",
    "touch step_*/*; chmod 600 step_2/model.data",
    "mkdir plots; echo 1 > plots/loss.png; echo 1 > step_2/eval.json",
]
DECISIVE = {
    "continued": "rm -rf step_4; for n in 4 5; do save $n bare; done",
    "added": "cp -r step_2 step_9",
    "emptied": "rm -r *",
    "recreated": "cd ..; rm -r store; mkdir store",
    "renamed": "mv step_3 best",
    "pointed": "printf step_2 > latest",
    "edited": "echo odd > step_3/model.data",
    "restored": "cd ..; mv store old; cp -a old store; rm -r store/step_3",
}


def bare(directory, script):
    return subprocess.check_output(["sh", "-ec", TOOLS + script], cwd=directory, text=True)


def over(site, script, *options):
    return site.start(
        f'{TOOLS}cd "$CKPTFS_DIR"; {script}', "--mountpoint", str(site.store), *options
    )


@pytest.mark.parametrize(
    ("pending", "work"),
    [
        pytest.param(*case, marks=() if case in {("rotation", ""), ("save", "continued")} else long)
        for case in itertools.product(PENDING, ["", *DECISIVE])
    ],
)
def test_next_job_sees_what_the_user_has_made(site, pending, work):
    chance = random.Random(f"{pending} {work} {os.environ.get('CKPTFS_SEED')}")
    edits = "; ".join(chance.sample(HARMLESS, 2 if work else len(HARMLESS)))
    site.config.write_text(HOURLY)
    bare(site.store, BEFORE)
    task = over(site, f"{UPLOADED}; {PENDING[pending]}; echo ready; await never")
    task.until_printed("ready")
    task.kill_all()
    assert not list(site.store.glob("step_4/*"))
    bare(site.store, f"{edits}; {DECISIVE.get(work, '')}")
    bare(site.base, "cp -a store control")
    expected = bare(site.base / "control", "look" if work else f"{PENDING[pending]}; look")

    output = over(site, 'look > "$SHARED/seen"').succeeds()
    assert (site.base / "seen").read_text() == expected
    assert bare(site.store, "look") == expected
    if not work or pending == "nothing":
        assert site.leftovers() == []
        return
    (unsaved,) = task.node.run_dir.glob("*.aside-*/arena/unsaved")
    assert str(unsaved) in output
    assert (unsaved / "step_4/optim.data").read_text().startswith("optim 4\n")
    assert len(list(unsaved.parent.glob("data/*"))) == 3  # step_4/ and `latest`


@pytest.mark.long
def test_batch_script_costs_no_pending_save(site):
    site.config.write_text(HOURLY)
    # The logs come last, because they are uploaded again after 20 s whatever the rule says.
    before = (
        f"{UPLOADED}; echo a | tee train.log open.log gone.log; echo 1 | tee args.json cold.json"
    )
    before += "; ckptfs persist .; ckptfs wait .; ckptfs evict cold.json"
    pending = "save 4; echo b | tee -a train.log gone.log new.json"
    # The rule does not delay the first version of a file, so new.log stays open.
    pending += "; exec 5>> open.log; echo b >&5; (exec > new.log; echo b; exec sleep 999) &"
    pending += " until [ -s new.log ]; do sleep 0.05; done"
    task = over(site, f"{before}; {pending}; echo ready; await never")
    task.until_printed("ready")
    task.kill_all()
    script = "echo c | tee -a train.log open.log new.log; rm gone.log args.json cold.json"
    bare(site.store, f"{script}; echo 1 | tee args.json cold.json; echo b > new.json")

    show = "grep . latest *.log *.json"
    output = over(site, f'{show} > "$SHARED/seen"').succeeds()
    expected = "latest:step_4 new.log:c open.log:a open.log:c train.log:a train.log:c"
    expected += " args.json:1 cold.json:1 new.json:b"
    assert (site.base / "seen").read_text().split() == expected.split()
    assert bare(site.store, show).split() == expected.split()
    kept = {path.name.split(".")[1]: path.read_text() for path in site.store.glob(".*.conflict-*")}
    assert kept == {"new": "b\n"} | dict.fromkeys(["train", "open", "gone"], "a\nb\n")
    assert all(f"conflict: {name}.log has changed" in output for name in kept)


def test_failed_comparison_is_a_reason_not_an_error(tmp_path):
    assert "cannot be compared" in catch_up(
        RunDir("no-index", tmp_path), DirectoryStore(str(tmp_path))
    )


def start_all(site, scripts, *options, **variables):
    """Without *options*, the mount covers the directory."""
    options = options or ("--mountpoint", str(site.store))
    options += "--nodes", str(len(scripts)), "--node-rank", "{}"
    options += ("--listen", "127.0.0.1") * (len(scripts) > 1)
    scripts = {node: f'{TOOLS}cd "$CKPTFS_DIR"; {script}' for node, script in scripts.items()}
    return site.start_ranks(scripts, *options, **variables)


def start_on(site, nodes, script):
    """Runs a script on the last of the nodes, until it prints "ready"."""
    tasks = start_all(site, dict.fromkeys(nodes, "true") | {nodes[-1]: script})
    tasks[-1].until_printed("ready")
    return tasks


def killed(site, nodes, script, *options, then="true", **variables):
    """Kills a job after a script on its last node. All nodes have read the files of its start."""
    script += "; ckptfs wait . --until replicated" * (len(nodes) > 1) + f"; {then}"
    scripts = dict.fromkeys(nodes, "true") | {nodes[-1]: script}
    looked = "; ".join(f"await looked-{node}" for node in nodes)
    for node in nodes:
        first = f'look > /dev/null; touch "$SHARED/looked-{node}"; {looked}'
        scripts[node] = f"{first}; {scripts[node]}; echo ready; await never"
    tasks = start_all(site, scripts, *options, **variables)
    tasks[-1].until_printed("ready")
    for task in tasks:
        task.signal_all(signal.SIGSTOP)
    for task in tasks:
        task.kill_all()


def seen_by_all(site, nodes, script, *options, **variables):
    """Returns the output of a script, which all nodes must agree on, and the messages of the job."""
    scripts = {node: f'({script}) > "$SHARED/seen-{node}"' for node in nodes}
    output = "".join(task.succeeds() for task in start_all(site, scripts, *options, **variables))
    (seen,) = {(site.base / f"seen-{node}").read_text() for node in nodes}
    return seen, output


def in_bucket(site, rgw):
    """Returns a new bucket, and the options and variables of its jobs."""
    site.config.write_text(HOURLY)
    bucket = Bucket(rgw)
    flags = f"--durable s3://{bucket.name}/{PREFIX} --s3-endpoint {rgw.endpoint_url} --s3-region {REGION}"
    return bucket, flags.split(), rgw.credentials_env()


@long
@pytest.mark.parametrize("work", ["harmless", *DECISIVE])
def test_next_cluster_sees_what_the_user_has_made(site, work):
    site.config.write_text(HOURLY)
    bare(site.store, f"{BEFORE}; touch STOP")
    killed(site, "ab", f"{UPLOADED}; save 4")
    bare(site.store, "; ".join([*HARMLESS, "rm STOP", DECISIVE.get(work, "")]))
    bare(site.base, "cp -a store control")
    expected = bare(site.base / "control", "look" if work in DECISIVE else "save 4; look")
    assert seen_by_all(site, "ba", "look")[0] == bare(site.store, "look") == expected


@long
def test_lagging_etcd_brings_no_deleted_file_back(site):
    site.config.write_text(HOURLY)
    bare(site.store, f"{BEFORE}; touch STOP")
    script = f"{UPLOADED}; echo stored; await copied; save 4; look > /dev/null; ckptfs wait . --until replicated"
    tasks = start_all(site, {"a": "await never", "b": f"{script}; echo ready; await never"})
    tasks[1].until_printed("stored")
    databases = [path for task in tasks for path in task.node.run_dir.glob(".jobs/*/etcd")]
    assert databases
    for task in tasks:
        task.signal_all(signal.SIGSTOP)
    for path in databases:
        bare(path.parent, "cp -a etcd lagging")
    for task in tasks:
        task.signal_all(signal.SIGCONT)
    site.flag("copied")
    tasks[1].until_printed("ready")
    for task in tasks:
        task.kill_all()
    for path in databases:
        bare(path.parent, "rm -r etcd; mv lagging etcd")
    expected = bare(site.store, "rm -r STOP step_1; echo lr=22 > config.yaml; look")
    assert seen_by_all(site, "ab", "look")[0] == bare(site.store, "look") == expected
    assert "lacks the last changes" in "".join(task.whole_output for task in site.tasks)
    assert list(site.nodes["b"].run_dir.glob("*.aside-*/arena/unsaved/step_4/model.data"))


@long
def test_cluster_keeps_both_versions_of_a_log(site, monkeypatch):
    monkeypatch.setenv(STOPPED_TIMERS, "replicator.writeback.planning.scheduler.APPEND_INTERVAL_NS")
    site.config.write_text(HOURLY)
    script = f"echo a | tee train.log open.log gone.log; {UPLOADED}; echo 1 > args.json; ckptfs persist ."
    script += "; ckptfs wait .; save 4; echo b | tee -a train.log gone.log"
    killed(site, "ab", script, then="exec 5>> open.log; echo b >&5")
    bare(
        site.store, "echo c | tee -a train.log open.log; rm gone.log args.json; echo 1 > args.json"
    )
    show = "grep . latest *.log *.json"
    seen, output = seen_by_all(site, "ab", show)
    expected = "latest:step_4 open.log:a open.log:c train.log:a train.log:c args.json:1"
    assert seen.split() == bare(site.store, show).split() == expected.split()
    kept = {path.name.split(".")[1]: path.read_text() for path in site.store.glob(".*.conflict-*")}
    assert kept == dict.fromkeys(["train", "open", "gone"], "a\nb\n")
    assert all(f"conflict: {name}.log has changed" in output for name in kept)


@long
@pytest.mark.parametrize("nodes", ["a", "ab"])
@pytest.mark.parametrize("is_harmless", [True, False])
def test_bucket_is_the_truth_too(site, rgw, nodes, is_harmless):
    bucket, options, keys = in_bucket(site, rgw)

    def put(key, text):
        bucket.client.put_object(Bucket=bucket.name, Key=f"{PREFIX}/{key}", Body=text)

    put("config.yaml", "lr=1")
    put("flags/STOP", "")
    killed(site, nodes, f"{UPLOADED}; save 4", *options, **keys)
    put("config.yaml", "lr=22")
    put("notes/new.txt" if is_harmless else "step_9/model.data", "new")
    for listed in bucket.client.list_objects_v2(Bucket=bucket.name)["Contents"]:
        if listed["Key"].startswith((f"{PREFIX}/flags/", f"{PREFIX}/step_1/")):
            bucket.client.delete_object(Bucket=bucket.name, Key=listed["Key"])
    seen, _ = seen_by_all(site, nodes, "grep -h . config.yaml latest; echo */", *options, **keys)
    rest = (
        "step_4 notes/ step_2/ step_3/ step_4/" if is_harmless else "step_3 step_2/ step_3/ step_9/"
    )
    assert seen.split() == ["lr=22", *rest.split()]


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=long)])
def test_job_tells_of_each_conflict(site, nodes):
    bare(site.store, "echo old | tee notes removed calm")
    script = "exec 5>> notes 6< removed; echo ready; await changed; echo job >&5; rm removed calm"
    tasks = start_on(site, nodes, script)
    bare(site.store, "echo user | tee -a notes removed")
    site.flag("changed")
    output = "".join(task.succeeds() for task in tasks)
    (kept,) = site.store.glob(".notes.conflict-*")
    assert kept.read_text() == (site.store / "removed").read_text() == "old\nuser\n"
    assert kept.name in output
    assert "conflict: removed is not deleted" in output
    assert output.count("conflict: ") == 2


def replace(path, data):
    path.with_name("new").write_bytes(data)
    path.with_name("new").replace(path)


CHANGES = {
    "touch": lambda path, data: os.utime(path, (5, 5)),
    "chmod": lambda path, data: path.chmod(0o600),
    "edit": lambda path, data: path.write_bytes(data[: path.stat().st_size]),
    "grow": lambda path, data: path.write_bytes(data),
    "shrink": lambda path, data: path.write_bytes(data[: len(data) // 3]),
    "replace": replace,
    "delete": lambda path, data: path.unlink(),
}


def use(path, how, change):
    """Returns what a program sees of a file that is changed before or after its open."""
    path.stat()
    seen = []
    if how == "open":
        with path.open("rb") as file:
            change()
            seen.append(file.read())
    else:
        change()
    try:
        with path.open("r+b" if how == "update" else "rb") as file:
            seen.append(file.read())
    except FileNotFoundError:
        seen.append(b"")
    return [(len(data), hash(data)) for data in seen]


@pytest.mark.parametrize(
    ("kind", "count"),
    [("alone", 6)]
    + [
        pytest.param(kind, 99, marks=long)
        for kind in ("alone", "cluster", "read-only", "passthrough")
    ],
)
def test_changes_during_a_job_give_no_error(site, kind, count):
    chance = random.Random(f"{kind} {os.environ.get('CKPTFS_SEED')}")
    is_reader = kind == "read-only"
    site.config.write_text("" if kind == "passthrough" else "force_plain = true")
    origins = ["plain"] if is_reader else ["plain", "saved"]
    cases = list(itertools.product(origins, CHANGES, ["open", "closed", "update"][: 3 - is_reader]))
    chance.shuffle(cases)
    # The files of step_1/ are the safe checkpoint.
    names = {
        f"{'step_1' if case[0] == 'saved' else 'data'}/{'-'.join(case)}.data": case
        for case in cases[:count]
    }
    bare(site.base, "mkdir -p control/data control/step_1")
    control = site.base / "control"
    for name, (origin, _, how) in names.items():
        # An open downloads small files in a cluster, and large ones with passthrough. The next test has such files.
        sizes = [3_000_000] + [5] * ((kind, how) != ("cluster", "open"))
        sizes += [20_000_000] * ((kind, how) != ("passthrough", "open"))
        if (kind, origin, how) == ("cluster", "saved", "open"):
            sizes = [1_000_000]  # its cold start prefetches larger ones
        (control / name).write_bytes(chance.randbytes(chance.choice(sizes)))
    bare(site.base, "cp -r control/data store")
    save = 'cp -r "$SHARED/control/step_1" .; ckptfs wait .; ckptfs evict -r step_1'
    idle = 'cd "$CKPTFS_DIR"; echo "pid $$ ready"; await done'
    if kind == "cluster":
        over(site, save).succeeds()
        options = "--mountpoint", str(site.store), "--listen", "127.0.0.1", "--nodes", "2"
        tasks = site.start_ranks({"a": idle, "b": idle}, *options, "--node-rank", "{}")
    else:
        tasks = [over(site, idle, "--read-only") if is_reader else over(site, f"{save}; {idle}")]
    for task in tasks:
        task.until_printed(" ready")
    views = [Path(f"/proc/{task.output.split(' ready')[0].split()[-1]}/cwd") for task in tasks]

    def result(view, top, name, data):
        _, change, how = names[name]
        return use(view / name, how, lambda: CHANGES[change](top / name, data))

    for name, view in zip(names, itertools.cycle(views)):
        data = chance.randbytes((control / name).stat().st_size + 7)
        assert result(view, site.store, name, data) == result(control, control, name, data), name
    expected = bare(site.store, "look")
    site.flag("done")
    for task in tasks:
        task.succeeds()
    assert bare(site.store, "look") == expected


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=long)])
def test_files_in_memory_undo_no_change(site, nodes):
    script = f"""{TOOLS}cd "$CKPTFS_DIR"; save 1; save 2; ckptfs wait .; exec 5< step_2/model.data
        echo ready; await changed; ckptfs evict -r step_1 || true; ckptfs wait . --timeout 1m
        test "$(wc -c <&5)" = 99999; look > "$SHARED/seen" """
    options = "--mountpoint", str(site.store), "--nodes", str(len(nodes)), "--node-rank", "{}"
    options += ("--listen", "127.0.0.1") * (len(nodes) - 1)
    tasks = site.start_ranks(dict.fromkeys(nodes, "true") | {nodes[-1]: script}, *options)
    tasks[-1].until_printed("ready")
    expected = bare(site.store, "rm */model.data; echo odd | tee */optim.data > latest; look")
    site.flag("changed")
    for task in tasks:
        task.succeeds()
    assert (site.base / "seen").read_text() == bare(site.store, "look") == expected


@long
def test_job_renames_a_file_that_was_just_edited(site):
    script = """echo old | tee a > b; ckptfs wait .; ckptfs evict a b; echo ready; await changed
        mv a c; chmod 600 b; cat b c > "$SHARED/seen" """
    task = over(site, script)
    task.until_printed("ready")
    bare(site.store, "echo newer | tee a b")
    site.flag("changed")
    task.succeeds()
    assert (site.base / "seen").read_text() == bare(site.store, "cat b c") == "newer\n" * 2
    assert bare(site.store, "stat -c %a b") == "600\n"


@long
def test_emptied_open_log_stops_no_upload(site):
    script = "echo 1 > a.log; ckptfs wait .; exec 5>> a.log; echo ready; await changed"
    (task,) = start_on(site, "a", f"{script}; sleep {2.5 * INTERVAL_S}")
    assert bare(site.store, "cat a.log; : > a.log") == "1\n"
    site.flag("changed")
    assert "ALARM" not in task.succeeds()
    assert bare(site.store, "cat a.log") == ""


CALLS = {
    "append": "echo job >> f",
    "chmod": "chmod 600 f",
    "link": "ln f g",
    "rename": "mv f g",
    "truncate": f"{sys.executable} -Sc 'import os; os.truncate(\"f\", 6)'",
    "utime": "touch -h -d @5 f",
}
STATES = {"listed": "ls -l f", "read": "cat f", "saved": "echo own > f"}
EDITS = {"grown": "echo user >> f", "replaced": "echo another > n; mv n f"}


def compare_with_bare(site, nodes, stories):
    """Each story has a directory, and three scripts: of the job, of the user, and of the job again."""
    first, edits, then = (
        "; ".join(f"cd {name}; {story[part]}; cd .." for name, story in stories.items())
        for part in range(3)
    )
    bare(site.store, "; ".join(f"mkdir {name}; echo old > {name}/f" for name in stories))
    bare(site.base, "cp -a store control")
    expected = bare(site.base / "control", f"({first}; {edits}; {then}) > /dev/null; look")
    script = f'{first}; ckptfs wait .; echo ready; await changed; {then}; look > "$SHARED/seen"'
    tasks = start_on(site, nodes, script)
    bare(site.store, edits)
    site.flag("changed")
    for task in tasks:
        assert "conflict" not in task.succeeds()
    assert (site.base / "seen").read_text() == expected
    assert bare(site.store, "look") == expected


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=long)])
def test_job_builds_on_the_edit_of_a_user(site, nodes):
    site.config.write_text("umount_drain_s = 20\nread_timeout_s = 10")
    stories = {
        f"{state}-{edit}-{call}": (STATES[state], EDITS[edit], CALLS[call])
        for state, edit, call in itertools.product(STATES, EDITS, CALLS)
    }
    compare_with_bare(site, nodes, stories)


def test_attribute_that_no_upload_would_keep_is_refused(site):
    program = f"{sys.executable} -Sc 'import os, sys; os.setxattr(*sys.argv[1:], b\"always\")'"
    script = f"echo data > f; {program} f user.ckptfs.persist; ! {program} f user.origin"
    (task,) = start_on(site, "a", f"echo ready; {script}")
    assert "Operation not supported" in task.succeeds()


UNLIKE_BARE = {
    "size": ("ls -l f", "echo user >> f", "stat -c %s f > size"),
    "removed": ("exec 5< f", "touch -d @5 f", "rm f"),
    "linked-while-open": ("exec 5< f", "echo user >> f", "ln f g"),
}


@long
@pytest.mark.xfail(
    strict=True, reason="the mount has not followed the edit: docs/internals/limits.md"
)
@pytest.mark.parametrize("name", UNLIKE_BARE)
def test_edit_is_seen_by_every_call(site, name, monkeypatch):
    looks = "mount.node.others.store_looks.INTERVAL_S replicator.writeback.others.store_watch.INTERVAL_S"
    monkeypatch.setenv(STOPPED_TIMERS, looks)
    site.config.write_text("umount_drain_s = 5\nread_timeout_s = 5")
    compare_with_bare(site, "a", {name: UNLIKE_BARE[name]})


@long
def test_killed_cluster_keeps_no_uploaded_file(site):
    script = f"""{TOOLS}cd "$CKPTFS_DIR"; mkdir $SLURMD_NODENAME; cd $SLURMD_NODENAME; save 1; save 2
        ckptfs wait . --until replicated; ckptfs wait .; echo ready; await never"""
    tasks = site.start_step({"a": script, "b": script})
    for task in tasks:
        task.until_printed("ready")
    for task in tasks:
        task.kill_all()
    for task in site.start_step({"a": "true", "b": "true"}, restarts=1):
        task.succeeds()
        left = task.node.run_dir.glob("*/arena/data/*")
        assert [path for path in left if path.stat().st_size == 99999] == []
