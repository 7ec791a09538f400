"""Users persist, prefetch, restore and roll back their own files on root's mount, and nobody else's."""

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.cluster.conftest import NodeMaker
from tests.fs.posix.lib import in_child
from tests.mount.cli.test_rollback import save, tree
from tests.mount.control.test_permissions import ALICE, BOB, TEAM, as_user, refusal
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE

RULES = """
[[rules]]
path = "**/scratch"
persist = "never"

[[rules]]
path = "**/kept"
retain = "all"
"""
LAYOUT = {"step_#/w.pt": None, "latest": "step_#"}
DENIED = "permission denied"


class Site(SimpleNamespace):
    """A mount that all users can write in. *alice* and *bob* run commands."""

    def do(self, uid, action):
        def act():
            os.umask(0o002)
            action()

        in_child(act, uid, groups=(TEAM,))

    def ok(self, user, *arguments):
        status, output = user(*map(str, arguments))
        assert status == 0, output
        return output

    def denied(self, user, *arguments):
        status, output = user(*map(str, arguments))
        assert (status, DENIED in output) == (1, True), output

    def key(self, path):
        return str(path.relative_to(self.mount.path))

    def wait(self, path):
        self.mount.cli("wait", str(path), "--timeout", DEADLINE)


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("alone", marks=pytest.mark.mount),
        pytest.param("forwarding", marks=[pytest.mark.mount, pytest.mark.services]),
    ],
)
def site(request, tmp_path_factory):
    store = tmp_path_factory.mktemp("store")
    options = ("--mode", "1777", "--durable", str(store))
    if request.param == "alone":
        config = tmp_path_factory.mktemp("config") / "rules.toml"
        config.write_text(RULES)
        mount = started = Mount.start(extra_args=(*options, "--config", str(config)))
    else:
        started = NodeMaker(request.getfixturevalue("_etcd"))
        started.settings, started.options = RULES, options
        publisher = started.add("a")
        publisher.cli("wait", str(publisher.path))
        mount = started.add("b")
    users = {"alice": as_user(mount, ALICE, (TEAM,)), "bob": as_user(mount, BOB, (TEAM,))}
    yield Site(mount=mount, store=store, **users)
    started.close()


@pytest.fixture
def team(site, request) -> Path:
    """A directory of root, in which the kernel lets alice and bob change each other's files."""
    path = site.mount.path / request.node.originalname
    path.mkdir()
    os.chown(path, 0, TEAM)
    path.chmod(0o2775)
    return path


def test_users_persist_and_prefetch_only_own_files(site, team):
    run = team / "scratch"
    site.do(ALICE, lambda: save(run, {"step_#/w.pt": None}, 1, 2))
    site.do(BOB, lambda: save(run, {"step_#/other.pt": None}, 2))
    site.do(BOB, lambda: (team / "link").symlink_to(run / "step_1"))
    for command in ("persist", "prefetch"):
        site.denied(site.bob, command, run / "step_1")
        site.denied(site.bob, command, team / "link/w.pt")
        site.denied(site.alice, command, run)
        assert refusal(site.mount, BOB, command, f"{site.key(run)}/step_2/../step_1")
    site.denied(site.bob, "persist", team / "link")
    site.denied(site.alice, "persist", run / "step_2/w.pt")  # would choose bob's file too

    site.ok(site.alice, "persist", run / "step_1", "--wait")
    assert [path.parent.name for path in (site.store / site.key(run)).rglob("*.pt")] == ["step_1"]
    site.mount.cli("evict", "-r", str(run / "step_1"))
    site.ok(site.alice, "prefetch", run / "step_1")
    listed = json.loads(site.ok(site.alice, "ls", "--json", run / "step_1"))
    assert listed["checkpoint"]["here_files"] == 1


def test_users_list_and_restore_only_own_checkpoints(site, team):
    run = team / "kept"
    site.do(ALICE, lambda: save(run, {"step_#/w.pt": None}, 1, 3))
    site.do(BOB, lambda: save(run, {"step_#/other.pt": None}, 2, 3))
    before = tree(run / "step_1")
    site.wait(run)
    for step in (1, 2, 3):
        shutil.rmtree(run / f"step_{step}")
    site.wait(run)

    def listed(user):
        retained = json.loads(site.ok(user, "ls", "--store", team, "--json"))["retained"]
        return [Path(key).name for checkpoint in retained for key in checkpoint["keys"]]

    assert (listed(site.alice), listed(site.bob)) == (["step_1"], ["step_2"])
    run.chmod(0o777)
    for path in ("step_1", "step_1/w.pt", "step_3", ""):
        assert DENIED in refusal(site.mount, BOB, "restore", f"{site.key(run)}/{path}")
    assert DENIED in refusal(site.mount, ALICE, "restore", f"{site.key(run)}/x/../step_1")
    os.chown(run, 0, 0)
    run.chmod(0o755)
    site.denied(site.alice, "restore", run / "step_1")  # she cannot write there
    run.chmod(0o700)
    assert listed(site.alice) == []
    os.chown(run, ALICE, TEAM)
    assert os.listdir(run) == []
    site.ok(site.alice, "restore", run / "step_1")
    assert tree(run / "step_1") == before
    assert (run / "step_1/w.pt").stat().st_uid == ALICE


def test_users_roll_back_only_own_checkpoints(site, team):
    run = team / "kept"
    site.do(ALICE, lambda: save(run, LAYOUT, 10))
    then = tree(run)
    site.do(ALICE, lambda: save(run, LAYOUT, 20, 30))
    now = tree(run)
    site.wait(run)
    run.chmod(0o2777)
    site.denied(site.bob, "rollback", run / "step_10")
    assert DENIED in refusal(site.mount, BOB, "aside", site.key(run / "step_10"))
    os.chown(run / "step_30/w.pt", BOB, -1)
    site.denied(site.alice, "rollback", run / "step_10")
    os.chown(run / "step_30/w.pt", ALICE, -1)
    assert tree(run) == now

    shutil.rmtree(run / "step_20")
    site.wait(run)
    team.chmod(0o2710)
    folder = json.loads(site.ok(site.alice, "rollback", run / "step_10", "--json"))["folder"]
    assert tree(run) == tree(site.store / site.key(run)) == then
    assert Path(folder, team.name).stat().st_mode & 0o077 == 0o010
    assert site.bob("rollback", str(run), "--undo")[0] == 1
    assert "for this user" in site.mount.cli("rollback", str(run), "--undo", check=False).stderr
    site.ok(site.alice, "rollback", run, "--undo")
    assert tree(run) == now


def test_users_bring_back_only_own_fixed_names(site, team):
    path = team / "run/last.ckpt"
    for step in (10, 20):
        site.do(ALICE, lambda step=step: save(path.parent, {path.name: None}, step))
        site.wait(path)
    whole = path.read_bytes()
    site.do(ALICE, lambda: path.write_bytes(whole[:70_000]))
    site.denied(site.bob, "rollback", path)
    assert path.read_bytes() == whole[:70_000]
    site.ok(site.alice, "rollback", path)
    assert (path.read_bytes(), path.stat().st_uid) == (whole, ALICE)


def test_a_restore_brings_back_private_directories(site, team):
    run = team / "private/kept"
    site.do(ALICE, lambda: (run.parent.mkdir(0o700), save(run, {"step_#/w.pt": None}, 1, 2)))
    before = run.parent.stat(), tree(run / "step_1")
    site.wait(team)
    shutil.rmtree(run.parent)
    site.wait(team)
    site.ok(site.alice, "restore", run / "step_1", "--to", team / "copy")
    assert os.listdir(team) == ["copy"]
    site.wait(team)
    site.ok(site.alice, "restore", run / "step_1")
    now = run.parent.stat()
    assert (now.st_uid, now.st_gid, now.st_mode) == (ALICE, TEAM, before[0].st_mode)
    assert tree(run / "step_1") == tree(team / "copy") == before[1]


def test_a_displaced_checkpoint_is_restored_by_its_owner(site, team):
    run = team / "kept"
    site.do(ALICE, lambda: save(run, {"step_#/w.pt": None}, 1))
    before = tree(run / "step_1")
    site.wait(team)
    shutil.rmtree(run)
    site.do(BOB, lambda: save(run, {"step_#/other.pt": None}, 1))
    site.wait(team)
    assert tree(site.store / site.key(run)) == tree(run)
    listed = json.loads(site.ok(site.alice, "ls", "--store", site.mount.path, "--json"))
    keys = (key for each in listed["retained"] for key in each["keys"])
    (path,) = [site.mount.path / key for key in keys if team.name in key]
    site.denied(site.bob, "restore", path)
    site.ok(site.alice, "restore", path, "--to", team / "copy")
    assert tree(team / "copy") == before


@pytest.mark.parametrize("create", [Path.touch, Path.mkdir])
def test_nobody_blocks_a_rollback_with_the_reserved_name(site, team, create):
    run, aside = team / "run", site.mount.path / ".ckptfs-aside"
    site.do(ALICE, lambda: save(run, LAYOUT, 10, 20))
    if aside.exists():
        aside.rename(team / "earlier")
    create(aside, 0o700)
    os.chown(aside, BOB, BOB)  # earlier releases let bob create it
    taken = aside.stat().st_ino
    folder = json.loads(site.ok(site.alice, "rollback", run / "step_10", "--json"))["folder"]
    assert Path(folder, site.key(run), "step_20").exists() and aside.stat().st_uid == 0
    assert taken in [path.stat().st_ino for path in site.mount.path.glob(".ckptfs-aside~*")]
    site.ok(site.alice, "rollback", run, "--undo")
    shutil.rmtree(team)


@pytest.mark.mount
@pytest.mark.services
def test_users_change_nothing_through_a_read_only_node(etcd):
    nodes = NodeMaker(etcd)
    try:
        mount = nodes.add("a", "--read-only")
        for command in ("restore", "bring_back", "aside"):
            assert "read-only" in refusal(mount, ALICE, command, "run")
    finally:
        nodes.close()
