"""`ckptfs rollback`: layouts, refusals, interruptions, and the object store."""

import itertools
import json
import os
import pickle
import shutil
import subprocess
import sys
import zipfile

import pytest

from mount.cli.checkpoints.mount_tree import MountTree
from mount.cli.checkpoints.rollback_journal import Rollbacks
from mount.cli.checkpoints.rollback_plan import RollbackPlanner
from mount.system.run_dir import RunDir
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.mount

STEPS = (10, 20, 30)
# the files of a save ("#" is its step): None for weights, "->" for a symlink
LAYOUTS = {
    "symlink": {"step_#/w.pt": None, "latest": "->step_#"},
    "megatron": {"iter_00000#/w.pt": None, "latest_checkpointed_iteration.txt": "#\n"},
    "absolute": {"epoch_#.pth": None, "last_checkpoint": "/elsewhere/epoch_#.pth"},
    "lightning": {"epoch=1-step=#.ckpt": None, "last.ckpt": None},
    "last-directory": {"step_#/w.pt": None, "last/w.pt": None},
    "ranks": {
        "rank_1/step_#.pt": None,
        "rank_0/step_#.pt": None,
        "rank_0/latest": "#",
        "rank_1/latest": "#",
    },
    "two-series": {"model/step_#.pt": None, "optim/step_#.pt": None, "latest": "#"},
}


def save(run, layout, *steps):
    for step, (name, text) in itertools.product(map(str, steps), layout.items()):
        path = run / name.replace("#", step)
        path.parent.mkdir(parents=True, exist_ok=True)
        if text is None:
            with zipfile.ZipFile(path, "w") as archive:
                archive.writestr(zipfile.ZipInfo("archive/data.pkl"), pickle.dumps(step * 50_000))
        elif text.startswith("->"):
            path.unlink(missing_ok=True)
            path.symlink_to(text[2:].replace("#", step))
        else:
            path.write_text(text.replace("#", step))


def tree(top):
    return {
        str(path.relative_to(top)): os.readlink(path)
        if path.is_symlink()
        else path.is_dir() or hash(path.read_bytes())
        for path in top.rglob("*")
    }


def roll_back(mount, path, *flags):
    return json.loads(
        mount.cli("rollback", str(path), "--json", "--timeout", DEADLINE, *flags).stdout
    )


def refusal(mount, path, *flags):
    before = tree(path.parent)
    done = mount.cli("rollback", str(path), *flags, check=False)
    assert (done.returncode, tree(path.parent)) == (1, before)
    return done.stderr


@pytest.fixture(scope="module")
def mount():
    started = Mount.start()
    yield started
    started.close()


@pytest.fixture
def run(mount):
    return mount.path / f"job-{len(os.listdir(mount.path))}-é"


@pytest.mark.parametrize("name", LAYOUTS)
def test_run_looks_as_after_the_chosen_save(mount, run, name):
    layout = LAYOUTS[name]
    save(run, {"best_step_#.pt": None, "train.log": "step_#"}, 30)
    save(run / "neighbour", LAYOUTS["symlink"], *STEPS)
    save(run, layout, 10)
    then = tree(run)
    save(run, layout, 20, 30)
    now = tree(run)
    chosen = run / next(iter(layout)).replace("#", "10").removesuffix("/w.pt")
    planned = roll_back(mount, chosen, "--dry-run")
    assert tree(run) == now
    assert roll_back(mount, chosen)["moved"] == planned["moved"]
    assert tree(run) == then
    assert roll_back(mount, chosen)["folder"] is None
    roll_back(mount, chosen, "--undo")
    assert tree(run) == now


def test_list_of_ray_train_ends_at_the_chosen_save(mount, run):
    def state(*steps):
        results = [{"checkpoint_dir_name": f"checkpoint_{step}", "metrics": {}} for step in steps]
        return {"checkpoint_results": results, "latest_checkpoint_result": results[-1]}

    save(run, {"checkpoint_#/w.pt": None}, *STEPS)
    tracker = run / "checkpoint_manager_snapshot.json"
    tracker.write_text(json.dumps(state(*STEPS)))
    roll_back(mount, run / "checkpoint_20")
    assert json.loads(tracker.read_text()) == state(10, 20)


@pytest.mark.parametrize("rest", [".ckpt", "/w.pt"])
def test_nemo_finds_the_chosen_save_under_its_last_name(mount, run, rest):
    name, last = f"m--step=#{rest}", f"m--step=#-last{rest}"
    save(run, {name: None, last: None}, 10)
    then = tree(run)
    chosen, old_last = (run / each.replace("#", "10").split("/")[0] for each in (name, last))
    old_last.rename(mount.path / f"rotated-{run.name}")
    save(run, {name: None}, 20)
    save(run, {name: None, last: None}, 30)
    now = tree(run)
    assert roll_back(mount, chosen)["pointers"] == [str(old_last)]
    assert tree(run) == then
    assert roll_back(mount, chosen)["folder"] is None
    roll_back(mount, chosen, "--undo")
    assert tree(run) == now


def test_later_saves_of_another_series_get_a_warning(mount, run):
    save(run, {"step_#.pt": None, "epoch_#.pt": None, "iter_#.pt": None}, 10, 20)
    for name in ("step_10.pt", "iter_20.pt"):
        os.utime(run / name, (1, 1))
    [warning] = roll_back(mount, run / "step_10.pt")["warnings"]
    assert "epoch_20.pt was saved later" in warning


def test_refused_rollback_or_undo_changes_nothing(mount, run):
    save(run, LAYOUTS["symlink"] | {"best": "->step_#"}, *STEPS)
    os.truncate(run / "step_20/w.pt", 1000)
    assert "not complete" in refusal(mount, run / "step_20")
    assert "no such checkpoint" in refusal(mount, run / "step_5")
    assert "no rollback" in refusal(mount, run / "step_10", "--undo")
    with open(run / "step_30/w.pt", "ab"):
        assert "stop the job" in refusal(mount, run / "step_10")
    assert "best names step_30" in roll_back(mount, run / "step_10")["warnings"][0]
    save(run, {"step_#/w.pt": None}, 20)
    assert "step_20: has changed" in refusal(mount, run / "step_10", "--undo")


@pytest.mark.parametrize(
    ("name", "step"), [("step_#/w.pt", 15), ("rank_0/step_#.pt", 40), ("epoch=1-step=#.ckpt", 25)]
)
def test_undo_does_not_mix_two_histories(mount, run, name, step):
    def entry(number):
        return run / name.replace("#", str(number)).removesuffix("/w.pt")

    save(run, {name: None}, *STEPS)
    roll_back(mount, entry(10))
    save(run, {name: None, "best_step_#.pt": None, "train.log": "#"}, step)
    assert f"{entry(step)}: saved since" in refusal(mount, entry(10), "--undo")
    entry(10).rename(mount.path / f"rotated-{step}")
    assert "two histories" in refusal(mount, entry(10), "--undo", "--dry-run")
    entry(step).rename(mount.path / f"moved-{step}")
    roll_back(mount, run, "--undo")
    assert entry(30).exists()


def test_owners_stay_and_no_symlink_is_followed(mount, run):
    save(run, {"step_#/w.pt": None, "latest": "step_#"}, 10, 20)
    for path in (run, run / "latest"):
        os.chown(path, 7, 8)
        path.chmod(0o750)
    aside = mount.path / roll_back(mount, run / "step_10")["folder"] / run.name
    for status in (aside.stat(), (run / "latest").stat()):
        assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (7, 8, 0o750)
    aside.symlink_to(aside.rename(aside.with_name("other")))
    assert "Not a directory" in refusal(mount, run / "step_10", "--undo")


class InterruptedTree(MountTree):
    """Stops before one of its renames."""

    def __init__(self, root, renames):
        super().__init__(root)
        self.renames = renames

    def rename(self, old, new):
        self.renames -= 1
        if self.renames < 0:
            raise KeyboardInterrupt
        super().rename(old, new)


@pytest.mark.parametrize("renames", range(7))
def test_interrupted_rollback_can_be_repeated(mount, run, renames):
    layout = {"step_#.pt": None, "last.pt": None, "latest": "step_#.pt"}
    save(run, layout, 10)
    then = tree(run)
    save(run, layout, 20, 30)
    now, path = tree(run), f"{run.name}/step_10.pt"
    files = InterruptedTree(str(mount.path), renames)
    plan = RollbackPlanner(RunDir(mount.name, mount.run_dir), files, has_store=False).plan(path)
    rollbacks = Rollbacks(files, RunDir(mount.name, mount.run_dir))
    with pytest.raises(KeyboardInterrupt):
        rollbacks.execute(plan)
    assert (run / (run / "latest").read_text()).exists()
    roll_back(mount, mount.path / path)
    assert tree(run) == then
    files.renames = min(renames, 5)
    with pytest.raises(KeyboardInterrupt):
        rollbacks.undo(rollbacks.newest(path))
    roll_back(mount, run, "--undo")
    assert tree(run) == now


def with_store(make_mount, directory, rule=""):
    (directory / "store").mkdir(exist_ok=True)
    config = directory / "c.toml"
    config.write_text(f'durable = "{directory}/store"\n[[rules]]\npath = "run/**"\n{rule}')
    return make_mount(extra_args=("--config", str(config), "--take-over"))


@pytest.mark.parametrize("rule", ["", 'retain = "all"', 'persist = "every 3rd"'])
def test_new_mount_of_the_store_sees_the_rollback(make_mount, tmp_path, rule):
    mount = with_store(make_mount, tmp_path, rule)
    run, layout = mount.path / "run", {"step_#/w.pt": None, "latest": "step_#", "last/w.pt": None}
    save(run, layout, 10)
    then = tree(run)
    save(run, layout, 20, 30)
    mount.cli("persist", "--wait", *(str(run / name) for name in ("step_30", "latest", "last")))
    if "retain" in rule:
        mount.cli("wait", str(run))
        for step in (10, 20):
            shutil.rmtree(run / f"step_{step}")
        mount.cli("wait", str(run))
    roll_back(mount, run / "step_10")
    mount.kill_supervisor()
    assert tree(tmp_path / "store/run") == then
    cold = with_store(make_mount, tmp_path, rule)
    assert cold.cli("latest", "-q", str(cold.path / "run")).stdout.endswith("step_10\n")
    assert tree(cold.path / "run") == then
    roll_back(cold, cold.path / "run", "--undo")
    assert (tmp_path / "store/run/latest").read_text() == "step_30"
    assert tree(tmp_path / "store/run/step_30") == tree(cold.path / "run/last")


def test_rollback_uploads_nothing_that_a_rule_excludes(make_mount, tmp_path):
    mount = with_store(make_mount, tmp_path, 'persist = "never"')
    save(mount.path / "run", LAYOUTS["symlink"], *STEPS)
    assert len(roll_back(mount, mount.path / "run/step_10")["moved"]) == 2
    mount.umount(discard=False)
    assert list((tmp_path / "store").rglob("*.pt")) == []


def test_torn_save_under_a_fixed_name_is_replaced(make_mount, tmp_path):
    mount = with_store(make_mount, tmp_path)
    path = mount.path / "run/last.ckpt"
    for step in (10, 20):
        save(path.parent, {path.name: None}, step)
        mount.cli("wait", str(path))
    whole = path.read_bytes()
    assert "nor an interrupted save" in refusal(mount, path)
    path.write_bytes(whole[:70_000])
    roll_back(mount, path)
    assert path.read_bytes() == (tmp_path / "store/run/last.ckpt").read_bytes() == whole


def test_rollback_undoes_a_recovery(make_mount, tmp_path):
    mount = with_store(make_mount, tmp_path)
    run, stored = mount.path / "run", tmp_path / "store/run"
    for step in (10, 20):
        save(run, {"step_#.pt": None}, step)
        mount.cli("wait", str(run))
    job = "import os; open('step_20.pt'); f = open('step_30.pt', 'wb', 0); f.write(b'torn'); os.kill(os.getpid(), 9)"
    subprocess.run([sys.executable, "-c", job], cwd=run, check=False)
    wait_until(lambda: mount.status()["checkpoints"]["recoveries"], "the recovery")
    assert roll_back(mount, run, "--undo", "--dry-run")["moved"] == [f"{run}/step_30.pt"]
    assert not (run / "step_30.pt").exists()
    roll_back(mount, run, "--undo")
    assert (run / "step_30.pt").read_bytes() == (stored / "step_30.pt").read_bytes() == b"torn"
    assert "no recovery since its last save" in refusal(mount, run, "--undo")


def test_commands_and_retention_follow_the_group_of_a_rule(make_mount, tmp_path):
    mount = with_store(make_mount, tmp_path, "retain = 'all'\ngroup = 'snap(\\d+)x'")
    run, layout = mount.path / "run", {"snap#x1.pt": None, "snap#x2.pt": None}
    save(run, layout, *STEPS)
    save(run, {"snap#x1.pt": None, "step_#.pt": None}, 40)
    latest = mount.cli("latest", "-q", str(run)).stdout.split()
    assert latest == [f"{run}/snap30x1.pt", f"{run}/snap30x2.pt"]
    assert "snap40x1.pt is not complete" in mount.cli("ls", str(run)).stdout
    mount.cli("wait", str(run))
    for part in (1, 2):
        (run / f"snap20x{part}.pt").unlink()
    mount.cli("wait", str(run))
    roll_back(mount, run / "snap20x1.pt")
    names = {f"snap{step}x{part}.pt" for step in (10, 20) for part in (1, 2)} | {"step_40.pt"}
    assert set(os.listdir(run)) == set(os.listdir(tmp_path / "store/run")) == names
