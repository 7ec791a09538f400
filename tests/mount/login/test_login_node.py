"""Commands on the plain directory of a job, as on a login node."""

import json
import os
import pickle
import random
import stat
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from fs.safety_times import BEAT_S
from fs.storage.base import HIDDEN
from fs.storage.directory.store import DirectoryStore
from fs.storage.intents import INTENTS, Intent, NameChange
from fs.storage.manifests import ListedFile, Manifest, manifest_key, unfinished_key, write_record
from fs.storage.owner import Owner
from mount.cli import main
from mount.cli.login_wait import outstanding
from mount.login.job import JobSight, JobWatch, read_job
from mount.protocol.answers import UnsavedReport
from mount.protocol.job_notes import DETAILS, EXIT, PULSE, JobDetails, JobExit, JobPulse
from tests.mount.run.output.test_output import saves
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_cluster import with_etcd
from tests.mount.run.test_plain_store import COLLEAGUE, UserSite
from tests.mount.run.test_plain_store import base as base
from tests.support.waiting import PROGRAM_S, wait_until

HOUR_NS = 3600 * 10**9
WEIGHTS = pickle.dumps(b"w" * 1000)


@pytest.fixture
def ckptfs(capsys):
    def run(*words, status=0):
        result = main.run(main.cli, list(map(str, words)))
        printed = capsys.readouterr()
        assert result == status, printed
        return json.loads(printed.out) if "--json" in words else printed.out + printed.err

    return run


class RecordedJob:
    """A store with three checkpoints, whose job on another machine reports while a command sleeps."""

    def __init__(self, root):
        self.root, self.now_s, self.skew_ns = root, 0.0, 0
        self.is_alive, self.pending = False, []
        (root / HIDDEN).mkdir(parents=True)
        for step in (1, 2, 3):
            (root / f"step_{step}").mkdir()
            (root / f"step_{step}/model.pt").write_bytes(WEIGHTS)
        self.claim(released=True)

    def write(self, name, note):
        (self.root / HIDDEN / name).write_bytes(msgspec.json.encode(note))

    def claim(self, *, released=False):
        self.write("owner", Owner("id", "cluster", None, time.time_ns() + self.skew_ns, released))

    def report(self):
        self.claim()
        unsaved = [UnsavedReport(key, 9, 0, "local", "") for key in self.pending]
        self.write(DETAILS, JobDetails("id", "a", 1, unsaved))
        self.write(PULSE, JobPulse("id", "a", 1, "job 7", 1 if unsaved else None))
        os.utime(self.root / HIDDEN / PULSE, ns=(0, time.time_ns() + self.skew_ns))

    def sleep(self, seconds):
        self.now_s += seconds
        if self.is_alive:
            self.report()

    def monotonic(self):
        return self.now_s


@pytest.fixture
def job(tmp_path, monkeypatch):
    made = RecordedJob(tmp_path / "runs/a")
    for module in ("cli.files", "cli.login_wait", "cli.login_status", "login.claim"):
        monkeypatch.setattr(f"mount.{module}.time", made)
    return made


@pytest.mark.parametrize("is_colleague", [False, True])
def test_wait_never_succeeds_on_an_earlier_look(is_colleague):
    for seed in range(300):
        chance = random.Random(seed)
        saved_s = chance.uniform(30, 40)
        began_s, stored_s = saved_s + chance.uniform(0, 3), saved_s + chance.uniform(0, 40)
        sights = {}  # by the time of their publication
        for writer, end_s in (("a", chance.uniform(20, 60)), ("b", 200)):
            look_s, skew_ns, since_ns = 0, chance.randint(1, HOUR_NS), None
            while look_s < end_s:
                looked_ns = int(look_s * 1e9) + skew_ns
                since_ns = (since_ns or looked_ns) if saved_s <= look_s < stored_s else None
                unsaved = [UnsavedReport("last.pt", 9, 0, "local", "")] if since_ns else []
                details = None if is_colleague else JobDetails(unsaved=unsaved)
                pulse = JobPulse("id", writer, 1, "", since_ns)
                look_s += chance.uniform(0, 15)
                sights[look_s] = JobSight(Owner("id", ""), pulse, looked_ns, details)
                look_s += BEAT_S
        watch = JobWatch(sights[max(at_s for at_s in sights if at_s <= began_s)], began_s)
        confirmed_s = []
        for at_s in sorted(at_s for at_s in sights if at_s > began_s):
            watch.add(sights[at_s], at_s)
            confirmed_s += [] if outstanding(watch, "last.pt") else [at_s]
        assert confirmed_s and confirmed_s[0] >= stored_s, seed


@pytest.mark.parametrize("skew_ns", [0, HOUR_NS, -HOUR_NS])
def test_clocks_do_not_decide_whether_a_job_runs(job, ckptfs, skew_ns):
    job.skew_ns, job.is_alive, job.pending = skew_ns, True, ["step_3/optim.pt"]
    job.report()
    assert ckptfs("status", job.root, "--json")["job"]["state"] == "running"
    assert "job 7 is running" in ckptfs("rollback", job.root / "step_1", status=4)
    assert ckptfs("latest", job.root, "-q") == f"{job.root}/step_2\n"
    ckptfs("wait", job.root / "step_2", "--timeout", 0)
    assert "optim.pt" in ckptfs("wait", job.root / "step_3", "--timeout", 99, status=5)
    job.is_alive = False
    ckptfs("wait", job.root / "step_2")
    for path in ("step_3", "step_4", "."):
        ckptfs("wait", job.root / path, status=7)
    ckptfs("rollback", job.root / "step_9", status=1)
    assert read_job(job.root).owner.id == "id"
    said = ckptfs("rollback", job.root / "step_1")
    assert "left in RAM" in said and "deleted after a day" in said
    assert "was rolled back" in " ".join(ckptfs("status", job.root).split())
    assert ckptfs("latest", job.root, "-q") == f"{job.root}/step_1\n"
    ckptfs("rollback", job.root / "step_1", "--undo")
    assert ckptfs("latest", job.root, "-q") == f"{job.root}/step_3\n"


def test_note_of_an_exit_counts_until_the_claim_is_renewed(job, ckptfs):
    job.report()
    job.write(EXIT, JobExit("id", read_job(job.root).owner.renewed_ns, ["b"]))
    assert "job 7 has ended" in ckptfs("status", job.root)
    for command in ("status", "report"):
        assert "has lost node b" in " ".join(ckptfs(command, job.root).split())
    job.is_alive = True  # behind a partition
    ckptfs("rollback", job.root / "step_1", status=4)
    shown = ckptfs("status", job.root, "--json")["job"]
    assert (shown["state"], shown["warnings"]) == ("running", [])


def test_status_counts_the_files_of_a_save(job, ckptfs):
    (run := job.root / "f").mkdir()
    (run / "optim.pt").write_bytes(pickle.dumps(b"w" * 2000))
    assert " optim.pt, " in ckptfs("status", run)
    (run / "model.pt").write_bytes(WEIGHTS)
    assert " optim.pt and 1 more file, " in ckptfs("status", run)
    assert ckptfs("status", run, "--json")["run"]["in_store"]["name"] == "optim.pt"


def test_job_without_reports_confirms_nothing(job, ckptfs):
    ckptfs("latest", job.root / "new", status=1)
    job.report, job.is_alive = job.claim, True
    job.claim()
    assert "must end first" in ckptfs("wait", job.root / "step_3", "--timeout", 150, status=5)
    ckptfs("latest", job.root / "new", status=7)
    ckptfs("rollback", job.root / "step_1", status=4)
    assert ckptfs("status", job.root, "--json")["job"]["unsaved"] is None


def test_wait_awaits_the_new_target_of_a_link(job, ckptfs):
    (job.root / "latest").symlink_to("step_3")
    job.is_alive, job.pending = True, ["latest"]
    job.report()
    ckptfs("wait", job.root / "latest/model.pt", "--timeout", 30, status=5)
    job.pending = []
    ckptfs("wait", job.root / "latest/model.pt", "--timeout", 30)


def test_interrupted_cut_is_no_checkpoint(job, ckptfs):
    store, meta = DirectoryStore(str(job.root)), {"ckptfs-generation": "1"}
    changes = [NameChange(f"step_4/{name}.pt", "", meta, WEIGHTS) for name in ("model", "optim")]
    store.put(changes[0].key, WEIGHTS, meta)
    write_record(store, f"{INTENTS}1.json", Intent(1, (), tuple(changes), is_whole=True))
    assert ckptfs("latest", job.root, "-q") == f"{job.root}/step_3\n"
    assert "an upload was interrupted" in ckptfs("status", job.root)
    ckptfs("wait", job.root / "step_4", status=7)
    folder = ckptfs("rollback", job.root / "step_2", "--json")["folder"]
    assert sorted(os.listdir(f"{folder}/step_4")) == ["model.pt", "optim.pt"]
    assert not list((job.root / INTENTS).glob("*"))


def test_wait_fails_for_a_torn_save_of_an_ended_job(job, ckptfs):
    os.truncate(job.root / "step_3/model.pt", 500)
    ckptfs("wait", job.root / "step_2")
    assert "not complete" in ckptfs("wait", job.root / "step_3", status=1)
    assert "No such file or directory, and no job" in ckptfs("wait", job.root / "step_4", status=1)


def test_mixture_of_fixed_names_is_no_save(job, ckptfs):
    store, files = DirectoryStore(str(job.root)), []
    for key in ("f/model.pt", "f/optim.pt"):
        store.put(key, WEIGHTS, {})
        mtime_ns = (job.root / key).stat().st_mtime_ns
        files.append(ListedFile(key, len(WEIGHTS), 1, mtime_ns, 0, 0, 0, f"{HIDDEN}/spare/x"))
    for key in (manifest_key("f/*"), unfinished_key("f/*")):
        write_record(store, key, Manifest(1, "f/*", True, ("f/",), files=tuple(files)))
    job.claim()
    assert ckptfs("status", job.root / "f", "--json")["run"]["in_store"]
    os.utime(job.root / "f/model.pt", ns=(0, mtime_ns + 10**9))
    assert not ckptfs("status", job.root / "f", "--json")["run"]["in_store"]


def test_parent_lists_its_runs(job, ckptfs):
    other = RecordedJob(job.root.parent / "sweep/b")
    other.pending = ["step_4/model.pt"]
    other.report()
    _, first, second = ckptfs("status", job.root.parent).splitlines()
    assert first.split()[:2] == ["a", "ended"] and "step_3" in first
    assert second.split()[:2] == ["sweep/b", "running"] and "step_4" in second
    rows = ckptfs("report", job.root.parent, "--json")["space_by_run"]
    assert str(other.root / "step_1") in [row["name"] for row in rows]
    names = [row["name"] for row in ckptfs("ls", job.root, "--json")["entries"]]
    assert names == ["step_1", "step_2", "step_3"]
    assert "has no log" in ckptfs("logs", job.root)


def start_with_held_save(site, nodes):
    """Starts a job that has uploaded step_1 and step_2, and uploads step_3 after the flag `upload`."""
    site.config.write_text(HOURLY)
    persist = f'{sys.prefix}/bin/ckptfs persist --wait "$CKPTFS_DIR"\n'
    script = f"{saves(2)}{persist}{saves(1, 'step_3')}echo saved; await upload; {persist}await end"
    scripts = dict.fromkeys(nodes, "await end") | {nodes[-1]: script}
    tasks = site.start_step(scripts, "--mountpoint", str(site.store), "--commit", "meta.json")
    tasks[-1].until_printed("saved")
    wait_until(lambda: read_job(site.store).pending("step_3"), "the report of step_3")
    return tasks


@with_etcd
@pytest.mark.parametrize("nodes", ["a", pytest.param("abc", marks=pytest.mark.long)])
def test_evaluation_waits_for_its_checkpoint(site, ckptfs, nodes):
    tasks = start_with_held_save(site, nodes)
    assert "changes of step_3" in ckptfs("status", site.store)
    assert ckptfs("latest", site.store, "-q") == f"{site.store}/step_2\n"
    assert b"step" not in (site.store / HIDDEN / PULSE).read_bytes()
    assert stat.S_IMODE((site.store / HIDDEN / DETAILS).stat().st_mode) == 0o600
    site.flag("upload")
    ckptfs("wait", site.store / "step_3", "--timeout", PROGRAM_S)
    assert sorted(os.listdir(site.store / "step_3")) == ["meta.json", "model.pt"]
    site.flag("end")
    assert not any(task.wait() for task in tasks)
    assert "no job is running" in ckptfs("status", site.store)
    assert not {PULSE, DETAILS} & set(os.listdir(site.store / HIDDEN))
    assert "3 saves" in ckptfs("report", site.base)


@with_etcd
@pytest.mark.long
@pytest.mark.parametrize("nodes", ["a", "abc"])
def test_ram_of_a_killed_job_undoes_no_rollback(site, ckptfs, nodes):
    tasks = start_with_held_save(site, nodes)
    ckptfs("rollback", site.store / "step_1", status=4)
    for task in tasks:
        task.kill_all()
    ckptfs("rollback", site.store / "step_1")
    scripts = dict.fromkeys(nodes, 'echo found $(ls "$CKPTFS_DIR")')
    for task in site.start_step(scripts, "--mountpoint", str(site.store), restarts=1):
        assert "found step_1\n" in task.succeeds()


@pytest.mark.mount
@pytest.mark.long
def test_colleague_waits_and_learns_no_private_name(base):
    site = UserSite(base, "ext4")
    store, command = site.shared / "store", f"{site.python} -m mount.launcher"
    script = f"""for step in 1 2; do mkdir step_$step; echo 1 > step_$step/weights; done
        chmod 600 step_2/weights; mkdir -m 700 closed; upload; exec 3> closed/secret.log
        until [ -e {base}/ram/end ]; do sleep 0.1; done"""
    look = f"""{command} wait step_1; {command} status . --json; {command} ls .
        {command} latest . 2>&1 || echo latest: $?; grep -rs secret . || true"""
    with ThreadPoolExecutor() as pool:
        running = pool.submit(site.run, store, script, mountpoint=store)
        try:
            wait_until(lambda: read_job(store).pending("closed/secret.log"), "the report")
            seen = site.run(store, look, COLLEAGUE)
        finally:
            (base / "ram/end").touch()
        running.result()
    assert '"running"' in seen and "latest: 7" in seen and "secret" not in seen


@pytest.mark.parametrize("name", ["last.pt", "step_3/model.pt"])
def test_wait_does_not_confirm_a_torn_file(job, ckptfs, name):
    (path := job.root / name).write_bytes(WEIGHTS[:500])
    assert "not complete" in ckptfs("wait", path, status=1)
    job.is_alive = True
    job.report()
    ckptfs("wait", path, "--timeout", 30, status=5)
    path.write_bytes(WEIGHTS)
    ckptfs("wait", path, "--timeout", 30)
    for other, text in {"DONE": "", "train.log": "1", "scores.json": "{}\n{}\n"}.items():
        (job.root / other).write_text(text)
        ckptfs("wait", job.root / other, "--timeout", 30)
    job.is_alive = False
    ckptfs("wait", path, status=7)


def test_only_a_directory_without_records_needs_no_claim(job, ckptfs):
    (job.root / HIDDEN / "owner").unlink()
    ckptfs("wait", job.root / "step_3")
    ckptfs("latest", job.root / "new", status=1)
    job.report()
    (job.root / HIDDEN / "owner").unlink()
    ckptfs("wait", job.root / "step_3", status=7)
    ckptfs("latest", job.root / "new", status=7)


@pytest.mark.parametrize(("later", "named"), [("embeddings.npy", "step_3"), ("weights.npy",) * 2])
def test_status_tells_an_output_from_a_later_save(job, ckptfs, later, named):
    (job.root / later).write_bytes(bytes(2 << 20))
    os.utime(job.root / later, ns=(0, time.time_ns() + HOUR_NS))
    assert ckptfs("status", job.root, "--json")["run"]["in_store"]["name"] == named


@pytest.mark.parametrize("command", ["latest", "ls"])
def test_only_a_store_that_was_mounted_lacks_its_lease(job, ckptfs, command):
    (job.root / HIDDEN / "owner").write_text("{")
    assert "ownership lease" in ckptfs(command, job.root)
    (job.root / HIDDEN / "owner").unlink()
    assert "ownership lease" not in ckptfs(command, job.root)


def test_undo_says_where_a_recovery_leaves_its_files(job, ckptfs):
    assert ".ckptfs-aside" in ckptfs("rollback", job.root, "--undo", status=1)
