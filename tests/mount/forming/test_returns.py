"""A node with `--cluster auto` is mounted again, after its state or its store has been used elsewhere."""

import os
import shutil

import pytest

from tests.mount.forming.test_healing import save, site  # noqa: F401
from tests.support.faults import STOPPED_TIMERS
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE

pytestmark = [pytest.mark.mount, pytest.mark.services]


def mount(one, store, *flags):
    return one.start("--cluster", "auto", "--durable", store, *flags)


def umount(one):
    one.mount.cli("umount", str(one.path))


def test_machines_from_the_image_of_a_node_become_one_cluster(site):  # noqa: F811
    (a,) = site.start("a")
    save(a, "old", "text")
    umount(a)
    b, c = site.node("b"), site.node("c")
    for one in (b, c):
        shutil.copytree(a.state.path, one.state.path)
        mount(one, site.store)
    save(b, "new", "text")
    assert sorted(os.listdir(c.path)) == ["new", "old"]


@pytest.mark.parametrize("how", ["--cluster=auto", "--new-cluster"])
def test_a_node_finds_what_a_single_mount_has_saved_meanwhile(site, how):  # noqa: F811
    (a := site.node("a")).start(how, "--durable", site.store)
    for name in ("latest", "deleted"):
        save(a, name, "old")
    umount(a)
    single = Mount.start("64MiB", "plain", ("--durable", str(site.store)), {"CKPTFS_METRICS": ""})
    try:
        (single.path / "latest").write_text("new")
        (single.path / "deleted").unlink()
        single.cli("wait", str(single.path), "--timeout", DEADLINE)
        single.umount()
    finally:
        single.close()
    a.start(how, "--durable", site.store)
    assert {path.name: path.read_text() for path in a.path.iterdir()} == {"latest": "new"}


@pytest.mark.long
def test_nodes_mount_again_in_the_order_in_which_they_have_left(site):  # noqa: F811
    a, b = site.start("a") + site.start("b")
    site.await_listed(2)
    save(a, "old", "text")
    for one in (a, b):
        umount(one)
    mount(a, site.store)
    (a.path / "new").write_text("text")
    site.await_stored("new", "text")
    mount(b, site.store)
    assert sorted(os.listdir(b.path)) == ["new", "old"]


@pytest.mark.long
def test_a_survivor_heals_with_any_spelling_of_the_store(site):  # noqa: F811
    (a,), b = site.start("a"), site.node("b")
    mount(b, f"file://{site.store}/")
    site.await_listed(2)
    a.kill()
    (b.path / "new").write_text("text")
    site.await_stored("new", "text")


def test_a_copy_of_a_store_gets_a_cluster_of_its_own(site):  # noqa: F811
    (a,) = site.start("a")
    save(a, "old", "text")
    before, b = site.record().id, site.node("b")
    shutil.copytree(site.store, copy := site.store.with_name("copy"))
    mount(b, copy, "--take-over")
    save(b, "new", "text")
    assert (sorted(os.listdir(b.path)), os.listdir(a.path)) == (["new", "old"], ["old"])
    assert site.record().id == before


@pytest.mark.long
def test_a_node_does_not_claim_the_empty_mountpoint_of_its_store(site):  # noqa: F811
    (a,) = site.start("a")
    save(a, "old", "text")
    umount(a)
    site.store.rename(site.store.with_name("share"))
    site.store.mkdir()
    a.start("--cluster", "auto", "--durable", site.store, status=1)


@pytest.mark.long
def test_a_new_node_joins_a_cluster_whose_store_was_emptied(site, monkeypatch):  # noqa: F811
    renewals = "fs.storage.ownership.RENEW_S mount.forming.ownership.while_running.RENEW_S"
    monkeypatch.setenv(STOPPED_TIMERS, renewals)  # either would write the record again
    site.start("a")
    before = site.record().id
    shutil.rmtree(site.store / ".ckptfs-tier")
    site.start("b")
    assert site.record().id == before


@pytest.mark.long
def test_a_pending_upload_keeps_the_claim_after_an_unmount(site):  # noqa: F811
    (config := site.store.with_name("rules.toml")).write_text(
        '[[rules]]\npath = "*"\npersist = "every 1h"\n'
    )
    (a,) = site.start("a", "--config", config)
    save(a, "file", "old")
    (a.path / "file").write_text("new")
    a.mount.cli("umount", str(a.path), "--no-drain", check=False)
    assert (site.store / "file").read_text() == "new" or not site.record().released
