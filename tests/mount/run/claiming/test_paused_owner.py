"""A job is paused, and another one starts in its store."""

import json
import signal
import time

import pytest

from fs.safety_times import GAP_S
from fs.storage.directory.store import DirectoryStore
from fs.storage.owner import release_ended
from mount.system.exit_status import EXIT_BUSY, EXIT_NOT_DURABLE
from tests.mount.run.claiming.test_other_jobs import CLAIM, finish, srun, start_notes, with_etcd
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_directory_is_truth import TOOLS, bare, in_bucket
from tests.s3.bucket import PREFIX
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
long = pytest.mark.long

STORE = "ckptfs persist .; ckptfs wait ."
LOCK = "exec 5> lock; if flock -n 5; then echo won lock; fi; echo ready; await $SLURM_JOB_ID"
NO_MOUNT = {"SLURM_JOB_NUM_NODES": 2}  # a batch script


def owner_of(site):
    return json.loads((site.store / ".ckptfs-tier/owner").read_bytes())


def on_first_node(script):
    return f'[ "$SLURM_PROCID" = 0 ] || {{ echo ready; await end; exit; }}; {script}'


def pause(tasks):
    for task in tasks:
        task.until_printed("ready")
    for task in tasks:
        task.signal_all(signal.SIGSTOP)


def resume(tasks):
    for task in tasks:
        task.signal_all(signal.SIGCONT)


def take_for_silent(site):
    """Does what a start on other machines does after 30 s."""
    assert release_ended(DirectoryStore(str(site.store)), owner_of(site)["id"])


def are_fenced(tasks):
    for task in tasks:
        assert task.wait() == EXIT_NOT_DURABLE and "taken over by" in task.output, task.output


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=[long, with_etcd])])
def test_replaced_job_changes_nothing_and_rescues_its_files(site, nodes):
    site.config.write_text(HOURLY)
    script = f"save 1; {STORE}; save 2 first; echo ready; await never"
    pause(first := srun(site, 1, nodes, on_first_node(script)))
    take_for_silent(site)
    script = f"save 2 second; save 3 second; {STORE}; echo ready; await end; echo 1 > scores.json"
    (second,) = srun(site, 2, "c", script)
    second.until_printed("ready")
    time.sleep(GAP_S * (len(first) > 1))  # otherwise only the elected node asks the store
    resume(first)
    are_fenced(first)
    finish(site, second)
    assert bare(site.store, "cat latest scores.json unsaved-*/latest") == "step_31\nstep_2"
    heads = bare(site.store, "head -qn1 step_2/*.data unsaved-*/step_2/*.data").splitlines()
    assert heads == ["model 2 second", "optim 2 second", "model 2 first", "optim 2 first"]
    assert "they are now in" in "".join(task.output for task in first)
    assert ([*site.store.rglob("*.conflict-*")], site.leftovers()) == ([], [])


def wins_of(*tasks):
    return sorted(line for task in tasks for line in task.output.splitlines() if "won " in line)


@long
@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=with_etcd)])
@pytest.mark.parametrize("successor", ["running", "ended"])
def test_job_that_continues_wins_no_claim_of_its_successor(site, nodes, successor):
    bare(site.store, "mkdir -p deep/todo/task deep/done")
    claims = f"""cd deep; {CLAIM}
        if ln -s me link; then echo won symlink; fi; if ln id-$SLURM_JOB_ID hard; then echo won link; fi
        if mv -T todo/task done/$SLURM_JOB_ID; then echo won rename; fi"""
    begin = "touch deep/id-$SLURM_JOB_ID; ls -R"
    script = f"trap '' TERM; {begin}; {STORE}; echo ready; await go; {claims}"
    first = srun(site, 1, nodes, script)
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    time.sleep(GAP_S + 1)
    take_for_silent(site)
    # its files stay in RAM until its end
    site.config.write_text(HOURLY)
    second = srun(site, 2, "c", f"{begin}; {claims}; echo ready; await end")[0]
    second.until_printed("ready")
    if successor == "ended":
        site.flag("end")
        second.succeeds()
    site.flag("go")
    resume(first)
    are_fenced(first)
    finish(site, second)
    assert (wins_of(*first), len(wins_of(second))) == ([], 9)


@long
def test_job_that_continues_takes_no_lock_of_its_successor(site):
    locked = 'flock lock sh -ec \'mkdir "$SHARED/held"; echo locked; $0; rmdir "$SHARED/held"\''
    first = srun(
        site, 1, "a", f"trap '' TERM; touch lock; {STORE}; echo ready; await go; {locked} true"
    )
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    hold = site.base / "hold"
    hold.write_text("until [ -e $SHARED/end ]; do sleep 0.05; done")
    (second,) = srun(site, 2, "b", f"{locked} 'sh {hold}'")
    second.until_printed("locked")
    site.flag("go")
    resume(first)
    are_fenced(first)
    finish(site, second)
    assert "locked" not in first[0].output


@long
@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=with_etcd)])
def test_pause_without_a_successor_costs_no_claim(site, nodes):
    pause(first := srun(site, 1, nodes, f"echo ready; await go; {CLAIM}"))
    time.sleep(GAP_S + 1)
    site.flag("go")
    resume(first)
    finish(site, *first)
    assert len(set(wins_of(*first))) == len(wins_of(*first)) == 6


@long
def test_successor_wins_nothing_that_the_paused_job_has_won(site):
    first = srun(site, 1, "a", LOCK)
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    site.flag("2")
    (second,) = srun(site, 2, "b", LOCK)
    second.wait()
    resume(first)
    site.flag("1")
    assert len(wins_of(*(task for task in (*first, second) if task.wait() == 0))) < 2


@long
@pytest.mark.parametrize("mounts", [(False, True), (True, False), (False, False)], ids=str)
def test_paused_job_fails_unless_both_run_without_a_mount(site, mounts):
    def start(number, has_mount):
        variables = {"SLURM_JOB_ID": number} | ({} if has_mount else NO_MOUNT)
        script, options = f'cd "$CKPTFS_DIR"; {LOCK}', ("--mountpoint", str(site.store))
        return site.start(script, *options, node="ab"[number - 1], **variables)

    pause([first := start(1, mounts[0])])
    site.flag("2")
    assert ("won lock" in start(2, mounts[1]).succeeds()) == any(mounts)
    site.flag("1")
    resume([first])
    assert first.wait() == (EXIT_NOT_DURABLE if mounts[0] else EXIT_BUSY * mounts[1]), first.output


@long
def test_job_is_fenced_without_covering_its_store(site):
    begin = f'{TOOLS}cd "$CKPTFS_DIR"; '
    (first,) = site.start_step({"a": f"{begin}save 1; {STORE}; echo ready; await go; save 2 first"})
    pause([first])
    take_for_silent(site)
    site.start_step({"b": f"{begin}save 2 second"}, step=1)[0].succeeds()
    site.flag("go")
    resume([first])
    are_fenced([first])
    assert bare(site.store, "head -n1 step_2/model.data") == "model 2 second\n"


@long
@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=with_etcd)])
def test_job_on_the_node_of_a_suspended_one_is_refused(site, nodes):
    first = srun(site, 1, nodes, on_first_node("echo ready; await end; save 1"))
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    time.sleep(2)  # the kernel forgets the attributes of its mount
    owner_id = owner_of(site)["id"]
    (second,) = srun(site, 2, "a", "true")
    assert second.wait() == 1 and "is suspended" in second.output and "on-" not in second.output
    assert (owner_of(site)["id"], site.is_released()) == (owner_id, False)
    resume(first)
    finish(site, *first)
    assert bare(site.store, "cat latest") == "step_1"


@long
@with_etcd
def test_replaced_job_rescues_its_files_in_a_bucket(site, rgw):
    bucket, options, keys = in_bucket(site, rgw)
    site.config.write_text(HOURLY)

    def start(node, script):
        step = {"SLURM_JOB_ID": 1, "SLURM_STEP_ID": len(site.tasks), "SLURM_STEP_NUM_NODES": 1}
        script = f'{TOOLS}cd "$CKPTFS_DIR"; {script}'
        return site.start_ranks({node: script}, *options, SLURM_PROCID=0, **step, **keys)[0]

    def heads(prefix):
        listing = bucket.client.list_objects_v2(Bucket=bucket.name, Prefix=f"{PREFIX}/{prefix}")
        objects = (
            bucket.client.get_object(Bucket=bucket.name, Key=one["Key"])
            for one in listing["Contents"]
            if one["Key"].endswith("step_2/model.data")
        )
        return [one["Body"].read().splitlines()[0] for one in objects]

    pause([first := start("a", f"save 1; {STORE}; save 2 first; echo ready; await never")])
    start("b", "save 2 second").succeeds()
    resume([first])
    are_fenced([first])
    assert heads("step_2/") + heads("unsaved-") == [b"model 2 second", b"model 2 first"]
