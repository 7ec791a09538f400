"""After a failed upload, the next job has the files even if the site has erased the RAM."""

import shutil
import signal

import pytest

from mount.system import disk_copy
from tests.mount.run.test_alone import SAVE
from tests.mount.test_reboots import erase_ram, refusing
from tests.support.harness import Mount

pytestmark = pytest.mark.mount
long = pytest.mark.long

OUTAGE = 'mv "$SHARED/store" "$SHARED/away"\n'
READ = 'cat "$CKPTFS_DIR/step_1/w.pt"'


@pytest.fixture(autouse=True)
def disks(site):
    """The disks are in the shared home, where `site.leftovers` looks."""
    for name in "ab":
        site.nodes[name] = Mount.prepare(env={disk_copy.VARIABLE: str(site.home / name)})


def end_outage_and_erase_ram(site):
    (site.base / "away").rename(site.store)
    for node in site.nodes.values():
        if node.run_dir.exists():
            erase_ram(node)


def fail(site, *options):
    task = site.start(OUTAGE + SAVE.format(1), *options, CKPTFS_UMOUNT_DRAIN_S=0.5)
    assert task.wait() == 6 and "survive a reboot" in " ".join(task.output.split()), task.output
    end_outage_and_erase_ram(site)


@pytest.mark.parametrize(
    "how", ["same", pytest.param("name", marks=long), pytest.param("over", marks=long)]
)
def test_next_job_resumes_from_the_disk(site, how):
    fail(site, *("--name", "other") * (how == "name"))
    options = ("--mountpoint", str(site.store)) * (how == "over")
    assert site.start(READ, *options).succeeds() == "1\n"
    assert (site.store / "step_1/w.pt").read_text() == "1\n"
    assert site.leftovers() == []


@long
def test_job_with_another_store_leaves_the_copy_alone(site):
    fail(site)
    before = site.leftovers()
    (other := site.base / "other").mkdir()
    assert site.start('ls "$CKPTFS_DIR"', "--durable", str(other)).succeeds() == ""
    assert site.leftovers() == before


@long
@pytest.mark.parametrize("later", ["killed", "elsewhere"])
def test_copy_undoes_no_later_job(site, later):
    if later == "killed":
        with refusing(site.store / "step_1"):
            task = site.start('echo 1 > "$CKPTFS_DIR/step_1/w.pt"', CKPTFS_UMOUNT_DRAIN_S=0.5)
            assert task.wait() == 6
            erase_ram(task.node)
            task = site.start('cd "$CKPTFS_DIR/step_1"; mv w.pt other; echo ready; await never')
            task.until_printed("ready")
            task.kill_all()
        erase_ram(task.node)
    else:
        fail(site)
        site.start('echo x > "$CKPTFS_DIR/notes"', node="b").succeeds()
    output = site.start('test ! -e "$CKPTFS_DIR/step_1/w.pt"').succeeds()
    assert "to upload them: cp" in output
    (kept,) = site.nodes["a"].run_dir.glob("*.aside-*/arena/unsaved/step_1/w.pt")
    assert kept.read_text() == "1\n"


@long
def test_copy_from_a_snapshot_brings_no_deleted_file_back(site):
    fail(site)
    snapshot = shutil.copytree(site.home / "a", site.base / "snapshot")
    site.start('rm -r "$CKPTFS_DIR/step_1"').succeeds()
    shutil.copytree(snapshot, site.home / "a", dirs_exist_ok=True)
    site.start('test ! -e "$CKPTFS_DIR/step_1"').succeeds()
    assert not (site.store / "step_1").exists()


@long
def test_job_without_a_mount_does_not_pass_a_failed_upload(site):
    place = "--mountpoint", str(site.store)
    with refusing(site.store / "out"):
        script = 'echo 1 > "$CKPTFS_DIR/out/scores.json"'
        assert site.start(script, *place, CKPTFS_UMOUNT_DRAIN_S=0.5).wait() == 6
    task = site.start("echo started", *place, SLURM_JOB_ID=1, SLURM_JOB_NUM_NODES=3)
    assert task.wait() == 1 and "out/scores.json" in task.output and "started" not in task.output


@long
@pytest.mark.parametrize("is_killed", [True, False])
def test_signal_during_an_outage_copies_the_files_at_once(site, is_killed):
    task = site.start(f"{OUTAGE}{SAVE.format(1)} echo ready; await never")
    task.until_printed("ready")
    task.signal_all(signal.SIGTERM)
    task.until_printed("reboot")
    if is_killed:
        task.kill_all()
        end_outage_and_erase_ram(site)
        assert site.start(READ).succeeds() == "1\n"
    else:
        (site.base / "away").rename(site.store)
        assert task.wait() == 128 + signal.SIGTERM
    assert ((site.store / "step_1/w.pt").read_text(), site.leftovers()) == ("1\n", [])


@long
def test_damaged_copy_is_an_error_and_no_start_from_an_older_save(site):
    fail(site)
    (place,) = site.home.glob("a/*/job-*")
    shutil.rmtree(place / "index")
    task = site.start("echo started")
    assert task.wait() == 1 and "--discard" in task.output and "started" not in task.output


@long
@pytest.mark.services
def test_job_on_two_nodes_resumes_from_their_disks(site):
    for node in site.nodes.values():
        node.env["CKPTFS_UMOUNT_DRAIN_S"] = "2"
    shard = 'mkdir -p "$CKPTFS_DIR/step_1"; echo {0} > "$CKPTFS_DIR/step_1/{0}.pt"'
    with refusing(site.store / "step_1"):
        tasks = site.start_step({name: shard.format(name) for name in "ab"})
        assert [task.wait() for task in tasks] == [6, 6], [task.output for task in tasks]
    for node in site.nodes.values():
        erase_ram(node)
        del node.env["CKPTFS_UMOUNT_DRAIN_S"]
    tasks = site.start_step(dict.fromkeys("ab", 'cat "$CKPTFS_DIR"/step_1/*.pt'), step=1)
    assert [task.succeeds() for task in tasks] == ["a\nb\n"] * 2
    assert [path.read_text() for path in sorted(site.store.glob("step_1/*"))] == ["a\n", "b\n"]
    assert site.leftovers() == []
