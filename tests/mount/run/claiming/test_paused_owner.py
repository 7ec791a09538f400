"""A job is paused, and another one starts in its store."""

import json
import signal
import time

import pytest

from fs.safety_times import BEAT_S, GAP_S
from fs.storage.directory.store import DirectoryStore
from fs.storage.owner import release_ended
from mount.node.others.pauses import WAITING
from mount.system.exit_status import EXIT_BUSY
from tests.mount.run.claiming.test_other_jobs import CLAIM, finish, srun, start_notes, with_etcd
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_directory_is_truth import TOOLS, bare, in_bucket
from tests.s3.bucket import PREFIX
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
long = pytest.mark.long

STORE = "ckptfs persist .; ckptfs wait ."
SHARED = "two jobs have used"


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
    assert release_ended(DirectoryStore(str(site.store)), owner_of(site)["id"], may_return=True)


@long
def test_job_uploads_again_after_its_successor(site):
    first = srun(site, 1, "a", f"save 1; {STORE}; echo ready; await go; save 2")
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    second = srun(site, 2, "b", "echo 1 > scores.json")
    assert "has been silent" in second[0].succeeds()
    resume(first)
    site.flag("go")
    finish(site, *first)
    assert bare(site.store, "cat latest") == "step_2"
    assert (
        bare(site.store, "ls -A").split() == ".ckptfs-tier latest scores.json step_1 step_2".split()
    )
    assert (site.is_released(), owner_of(site)["sharers"], site.leftovers()) == (True, {}, [])


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=[long, with_etcd])])
def test_two_jobs_keep_their_saves_and_the_later_has_the_name(site, nodes):
    site.config.write_text(HOURLY)
    script = f"save 1; {STORE}; save 2 first; echo ready; await go; {STORE}; echo done; await end"
    pause(first := srun(site, 1, nodes, on_first_node(script)))
    take_for_silent(site)
    script = f"save 2 second; save 3 second; {STORE}; echo ready; await end; echo 1 > scores.json"
    (second,) = srun(site, 2, "c", script)
    second.until_printed("ready")
    resume(first)
    site.flag("go")
    first[0].until_printed("done\n")
    finish(site, *first, second)
    assert bare(site.store, "cat latest .latest.conflict-* scores.json") == "step_3step_21\n"
    heads = bare(site.store, "head -qn1 step_2/*.data step_2/.*.conflict-*").splitlines()
    assert heads == ["model 2 second", "optim 2 second", "model 2 first", "optim 2 first"]
    output = "".join(task.output for task in first)
    assert "saved by two jobs" in output and SHARED in output and SHARED in second.output


@long
@pytest.mark.parametrize("returns", [True, False])
def test_successor_stops_if_a_paused_job_goes_on(site, returns):
    script = "trap 'echo stopped; exit 0' TERM; exec 5> lock; flock -n 5; echo ready; await end"
    first = srun(site, 1, "a", script)
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    (second,) = srun(site, 2, "b", script)
    second.until_printed("ready")
    if returns:
        resume(first)
        assert second.wait() == EXIT_BUSY and "stopped" in second.output
        finish(site, *first)
    else:
        time.sleep(2 * BEAT_S)
        first[0].kill_all()
        finish(site, second)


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
    script = f"{begin}; {STORE}; echo ready; await go; {claims}; mkdir own-$SLURM_PROCID"
    first = srun(site, 1, nodes, script)
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    time.sleep(GAP_S + 1)
    take_for_silent(site)
    # its files stay in RAM until its end
    site.config.write_text(HOURLY)
    second = srun(site, 2, "c", f"trap '' TERM; {begin}; {claims}; echo ready; await end")[0]
    second.until_printed("ready")
    if successor == "ended":
        site.flag("end")
        second.succeeds()
    site.flag("go")
    resume(first)
    if successor == "running":
        wait_until(lambda: any(WAITING in task.output for task in first), "the wait")
    finish(site, *first)
    assert (wins_of(*first), len(wins_of(second))) == ([], 9)
    assert len([*site.store.glob("deep/own-*")]) == len(nodes)


@long
def test_job_that_continues_takes_no_lock_of_its_successor(site):
    locked = 'flock lock sh -ec \'mkdir "$SHARED/held"; echo locked; $0; rmdir "$SHARED/held"\''
    first = srun(site, 1, "a", f"touch lock; {STORE}; echo ready; await go; {locked} true")
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    hold = site.base / "hold"
    hold.write_text("until [ -e $SHARED/end ]; do sleep 0.05; done")
    (second,) = srun(site, 2, "b", f"trap '' TERM; {locked} 'sh {hold}'")
    second.until_printed("locked")
    site.flag("go")
    resume(first)
    first[0].until_printed(WAITING)
    finish(site, *first)
    assert "locked" in first[0].output


@long
@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=with_etcd)])
def test_pause_without_a_successor_costs_no_claim(site, nodes):
    pause(first := srun(site, 1, nodes, f"echo ready; await go; {CLAIM}"))
    time.sleep(GAP_S + 1)
    site.flag("go")
    resume(first)
    finish(site, *first)
    assert len(set(wins_of(*first))) == len(wins_of(*first)) == 6
    assert not any(WAITING in task.output for task in first)


@long
@pytest.mark.xfail(strict=True, reason="the store knows neither locks nor names in RAM")
def test_successor_wins_nothing_that_the_paused_job_has_won(site):
    script = "exec 5> lock; if flock -n 5; then echo won lock; fi; echo ready; await $SLURM_JOB_ID"
    first = srun(site, 1, "a", script)
    wait_until(lambda: "running" in start_notes(site), "the note")
    pause(first)
    site.flag("2")
    (second,) = srun(site, 2, "b", script)
    second.wait()
    resume(first)
    site.flag("1")
    assert len(wins_of(*(task for task in (*first, second) if task.wait() == 0))) < 2


@long
def test_job_keeps_its_store_without_covering_it(site):
    begin = f'{TOOLS}cd "$CKPTFS_DIR"; '
    (first,) = site.start_step({"a": f"{begin}save 1; {STORE}; echo ready; await go; save 2 first"})
    pause([first])
    take_for_silent(site)
    site.start_step({"b": f"{begin}save 2 second"}, step=1)[0].succeeds()
    resume([first])
    site.flag("go")
    assert SHARED in first.succeeds()
    heads = bare(site.store, "head -qn1 step_2/model.data step_2/.model.data.conflict-*")
    assert heads.splitlines() == ["model 2 first", "model 2 second"]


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
def test_two_jobs_keep_their_saves_in_a_bucket(site, rgw):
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
        )
        return [one["Body"].read().splitlines()[0] for one in objects]

    # with `||`, the save goes on if its directory exists
    script = f"save 1; {STORE}; save 2 first; echo ready; await go; {STORE}; save 4 || false"
    pause([first := start("a", script)])
    start("b", f"save 2 second; {STORE}; save 4 second").succeeds()
    resume([first])
    site.flag("go")
    assert SHARED in first.succeeds()
    assert heads("step_4/model") == [b"model 4"]
    # A job that has already seen the other's directory overwrites it, as it would without ckptfs.
    assert "File exists" in first.output or heads("step_4/.model") == [b"model 4 second"]
    assert heads("step_2/model") + heads("step_2/.model") == [b"model 2 second", b"model 2 first"]
