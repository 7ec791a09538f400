"""Machines boot from their own disks, or from images of them. Only the store can tell the two apart."""

import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.mount.forming.test_healing import save, send, site  # noqa: F401
from tests.mount.forming.test_returns import mount, umount
from tests.support.waiting import DEADLINE

pytestmark = [pytest.mark.mount, pytest.mark.services]


def take_images(nodes):
    send(nodes, signal.SIGSTOP)
    for one in nodes:
        shutil.copytree(one.state.path, one.mount.base / "image")
    send(nodes, signal.SIGCONT)


def power_off(nodes):
    send(nodes, signal.SIGSTOP)
    for one in nodes:
        one.kill()


def power_on(one, *, from_image):
    run = one.mount.run_dir / one.mount.name
    for path in filter(os.path.ismount, run.iterdir()):
        subprocess.run(["umount", "--lazy", path], check=True)
    shutil.rmtree(run)
    if from_image:
        shutil.rmtree(one.state.path)
        shutil.copytree(one.mount.base / "image", one.state.path)


def boot(site, nodes, *, from_image):  # noqa: F811
    for one in nodes:
        power_on(one, from_image=from_image)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda one: mount(one, site.store), nodes))


def contents(one):
    return {path.name: path.read_text() for path in one.path.iterdir()}


@pytest.mark.parametrize(
    ("names", "end", "change"),
    [
        ("a", "umount", "save"),
        pytest.param("a", "power cut", "delete", marks=pytest.mark.long),
        pytest.param("abc", "power cut", "save", marks=pytest.mark.long),
    ],
)
@pytest.mark.timeout(600)
def test_restored_machines_show_what_came_after_the_image(site, names, end, change):  # noqa: F811
    a, *_ = nodes = site.start(names)
    site.await_listed(len(names))
    for name in ("latest", "old"):
        save(a, name, "1")
    take_images(nodes)
    if change == "save":
        for name in ("new", "latest"):
            save(a, name, "2")
    else:
        (a.path / "old").unlink()
        a.mount.cli("wait", str(a.path), "--timeout", DEADLINE)
    wanted = contents(a)
    umount(a) if end == "umount" else power_off(nodes)
    boot(site, nodes, from_image=True)
    assert [contents(one) for one in nodes] == [wanted] * len(nodes)


@pytest.mark.parametrize("names", ["a", pytest.param("abc", marks=pytest.mark.long)])
def test_rebooted_machines_keep_their_cluster(site, names):  # noqa: F811
    a, *_ = nodes = site.start(names)
    site.await_listed(len(names))
    save(a, "file", "text")
    before = site.record()
    power_off(nodes)
    boot(site, nodes, from_image=False)
    after = site.record()
    assert (after.id, after.cluster.generation) == (before.id, before.cluster.generation)
    assert contents(a) == {"file": "text"}


@pytest.mark.long
@pytest.mark.parametrize("restored", ["c", "bc"])
@pytest.mark.timeout(600)
def test_restored_members_follow_the_survivor(site, restored):  # noqa: F811
    a, *others = site.start("abc")
    site.await_listed(3)
    take_images(nodes := [one for one in others if one.name in restored])
    save(a, "new", "text")
    before = site.record().id
    power_off(nodes)
    boot(site, nodes, from_image=True)
    assert [os.listdir(one.path) for one in nodes] == [["new"]] * len(nodes)
    a.wait_for_members("abc")
    assert site.record().id == before


@pytest.mark.long
@pytest.mark.parametrize("heals", [True, False])
def test_a_restored_node_with_tokens_hides_no_save(site, heals):  # noqa: F811
    a, flags = site.node("a"), ("--new-cluster", "--durable", site.store)
    a.start(*flags)
    a.state.update(
        shared=a.state.config().shared | {"heals": heals}
    )  # False: no conditional writes
    take_images([a])
    save(a, "new", "text")
    umount(a)
    power_on(a, from_image=True)
    if not heals:
        assert "older than the last change" in a.start(*flags, status=1)["error"]
        shutil.rmtree(a.state.path)
    a.start(*flags)
    assert contents(a) == {"new": "text"}


def test_no_quorum_is_recovered_from_a_disk_that_may_be_old(site):  # noqa: F811
    (a,) = site.start("a")
    power_off([a])
    power_on(a, from_image=False)
    words = "recover-quorum", str(a.path), "--state-dir", str(a.state.path)
    refused = a.mount.cli(*words, check=False)
    assert refused.returncode == 1 and "can show that it is current" in refused.stderr
    assert a.state.config().generation.number == 1
