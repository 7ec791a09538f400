"""Real nodes lose their quorum or their store, and become one filesystem again without a person."""

import errno
import os
import re
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from fs.storage.directory.store import DirectoryStore
from fs.storage.owner import read_owner
from mount.system import disk_copy
from tests.mount.control.test_permissions import as_user
from tests.mount.forming.test_members import wait_for_text
from tests.mount.test_reboots import erase_ram
from tests.support.waiting import DEADLINE, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services]

OWNER = 4001


class Site:
    def __init__(self, node, store) -> None:
        self.node, self.store = node, store
        store.mkdir()

    def start(self, names, *flags):
        nodes = [self.node(name) for name in names]
        with ThreadPoolExecutor(len(nodes)) as pool:
            list(
                pool.map(
                    lambda one: one.start("--cluster", "auto", "--durable", self.store, *flags),
                    nodes,
                )
            )
        return nodes

    def record(self):
        return read_owner(DirectoryStore(str(self.store)))

    def await_listed(self, count):
        wait_until(lambda: len(self.record().cluster.nodes) == count, f"{count} listed nodes", 0.2)

    def await_stored(self, name, text):
        path = self.store / name
        wait_until(lambda: path.exists() and path.read_text() == text, f"the upload of {name}", 0.2)


@pytest.fixture
def site(node, tmp_path):
    return Site(node, tmp_path / "store")


def save(one, name, text):
    (one.path / name).write_text(text)
    one.mount.cli("wait", str(one.path / name), "--timeout", DEADLINE)


def send(nodes, number):
    for pid in [pid for one in nodes for pid in one.mount.pids()]:
        os.kill(pid, number)


@pytest.mark.parametrize(
    ("names", "lost"),
    [("ab", "a"), pytest.param("abc", "ab", marks=pytest.mark.long), ("abcd", "abc")],
)
def test_a_survivor_heals_the_cluster_and_uploads_its_ram(site, names, lost):
    members = site.start(names[:3])
    *_, survivor = nodes = members + site.start(names[3:]) if names[3:] else members
    site.await_listed(len(names))
    before = site.record()
    save(nodes[0], "old", "never seen by the survivor")
    send(nodes[: len(lost)], signal.SIGSTOP)
    for one in nodes[: len(lost)]:
        one.kill()
    (survivor.path / "new").write_text("only in its RAM")

    (fresh,) = site.start("a")
    site.await_stored("new", "only in its RAM")
    for one in (fresh, survivor):
        wait_for_text(one, "old", "never seen by the survivor")
        wait_for_text(one, "new", "only in its RAM")
    after = site.record()
    assert (after.id, after.cluster.generation.number) == (before.id, 2)


def test_old_members_with_a_quorum_of_their_own_follow(site):
    a, b, c = site.start("abc")
    site.await_listed(3)
    for name in ("replaced", "deleted"):
        save(a, name, "old")
    agents = {one.agent()["agent_pid"] for one in (a, b)}
    send([a, b], signal.SIGSTOP)
    c.mount.cli("recover-quorum", str(c.path))
    save(c, "replaced.tmp", "new")
    (c.path / "replaced.tmp").rename(c.path / "replaced")
    (c.path / "deleted").unlink()
    site.await_stored("replaced", "new")

    # While their agents and the winner are stopped, they go on in the old generation. After a long pause they wait.
    send([c], signal.SIGSTOP)
    for pid in {*a.mount.pids(), *b.mount.pids()} - agents:
        os.kill(pid, signal.SIGCONT)
    with ThreadPoolExecutor() as pool:
        try:
            late = pool.submit((a.path / "late").write_text, "in the old generation")
            if wait([late], timeout=3).done:
                a.mount.cli("wait", str(a.path), "--timeout", "3s", check=False)
            assert not (site.store / "late").exists()
        finally:
            send([a, b, c], signal.SIGCONT)
        late.result()
    c.wait_for_members("abc")
    site.await_stored("late", "in the old generation")
    for one in (a, b, c):
        wait_for_text(one, "replaced", "new")
        wait_until(
            lambda one=one: sorted(os.listdir(one.path)) == ["late", "replaced"],
            "the same names",
            0.2,
        )
    assert (site.store / "replaced").read_text() == "new"


def test_a_node_that_has_lost_the_store_joins_the_new_cluster(site):
    (a,) = site.start("a", "--config", write_rules(site), "--mode", "755")
    save(a, "stored", "durable")
    (a.path / "unsaved.tmp").write_text("only in RAM")
    os.chown(a.path / "unsaved.tmp", OWNER, OWNER)
    with open(a.path / "open", "wb", buffering=0) as file:
        send([a], signal.SIGSTOP)
        (b,) = site.start("b", "--take-over", "--mode", "755")
        send([a], signal.SIGCONT)
        wait_until(
            lambda: len(b.mount.status()["cluster"]["members"]) == 2, "the return of node a", 0.5
        )
        with pytest.raises(OSError) as raised:
            os.fsync(file.fileno())
        assert raised.value.errno == errno.ESTALE
        with pytest.raises(OSError):
            file.close()
    wait_for_text(a, "stored", "durable")
    (warning,) = wait_until(
        lambda: [w for w in a.mount.status().get("warnings", ()) if "lost the store" in w],
        "the warning",
    )

    def status_of(uid):
        return " ".join(as_user(a.mount, uid)("status", str(a.path))[1].split())

    wait_until(lambda: "such as unsaved.tmp" in status_of(OWNER), "the owner's warning", 0.5)
    assert "every closed file is uploaded" not in status_of(OWNER)
    assert "unsaved.tmp" not in status_of(OWNER + 1)
    subprocess.run(re.search(r"to copy them yourself: (.*?);", warning)[1], shell=True, check=True)
    (rescued,) = b.path.glob("unsaved-*")
    assert [(path.name, path.read_text()) for path in rescued.iterdir()] == [
        ("unsaved.tmp", "only in RAM")
    ]
    a.mount.cli(*re.search(r"to erase them: ckptfs (.*)", warning)[1].split())
    assert a.state.is_enrolled() and "lost the store" not in str(a.mount.status()["warnings"])


def test_files_that_were_set_aside_reach_the_store_and_their_owner(site):
    (a,) = site.start("a", "--mode", "755")
    save(a, "stored", "durable")
    with open(a.path / "stored.log", "wb", buffering=0) as log:
        away = site.store.rename(site.store.with_name("away"))
        log.write(b"never closed")
        os.fchown(log.fileno(), OWNER, OWNER)
        send([a], signal.SIGSTOP)
        away.rename(site.store)
        site.start("b", "--take-over", "--mode", "755")
        send([a], signal.SIGCONT)
        wait_until(lambda: [*site.store.glob("unsaved-*/stored.log*")], "the upload", 0.2)
        with pytest.raises(OSError):
            log.close()
    (copy,) = site.store.glob("unsaved-*/*")
    assert (copy.read_bytes(), copy.stat().st_uid) == (b"never closed", OWNER)
    wait_until(lambda: not [*a.mount.run_dir.glob("*.aside-*")], "the end of the aside")
    for uid, is_told in ((OWNER, True), (OWNER + 1, False)):
        assert (copy.parent.name in as_user(a.mount, uid)("status", str(a.path))[1]) == is_told


def test_last_node_brings_its_files_over_a_reboot(site, tmp_path):
    a = site.node("a")
    a.mount.env[disk_copy.VARIABLE] = str(tmp_path / "unsaved")
    options = "--cluster", "auto", "--durable", site.store
    a.start(*options)
    save(a, "stored", large := "durable" * 10**6)
    with open(a.path / "new", "w") as file:
        away = site.store.rename(site.store.with_name("away"))
        file.write("only here")
    assert a.mount.cli("umount", str(a.path), "--no-drain", check=False).returncode == 6
    away.rename(site.store)
    erase_ram(a.mount)
    a.start(*options)
    assert [(a.path / name).read_text() for name in ("new", "stored")] == ["only here", large]
    site.await_stored("new", "only here")


def stop_during_outage(site, tmp_path):
    """Returns the only node of a cluster, which has the file "new" only in its RAM and on its disk."""
    a = site.node("a")
    a.mount.env[disk_copy.VARIABLE] = str(tmp_path / "unsaved")
    a.start("--cluster", "auto", "--durable", site.store)
    save(a, "stored", "durable")
    with open(a.path / "new", "w") as file:
        away = site.store.rename(site.store.with_name("away"))
        file.write("only here")
    assert a.mount.cli("umount", str(a.path), "--no-drain", check=False).returncode == 6
    away.rename(site.store)
    return a


@pytest.mark.long
def test_cluster_refuses_a_copy_from_a_snapshot(site, tmp_path):
    a, local = stop_during_outage(site, tmp_path), tmp_path / "unsaved"
    options = "--cluster", "auto", "--durable", site.store
    snapshot = shutil.copytree(local, tmp_path / "snapshot")
    erase_ram(a.mount)
    a.start(*options)
    wait_until(lambda: not [*local.iterdir()], "the deletion of the copy")
    assert (site.store / "new").read_text() == "only here"
    (a.path / "new").unlink()
    a.mount.cli("umount", str(a.path))
    erase_ram(a.mount)
    shutil.copytree(snapshot, local, dirs_exist_ok=True)
    with pytest.raises(Exception, match=r"restore\s+from\s+an\s+image"):
        a.start(*options)
    a.start(*options, "--set-aside")
    assert os.listdir(a.path) == ["stored"]


def write_rules(site):
    (config := site.store.parent / "rules.toml").write_text(
        '[[rules]]\npath = "*.tmp"\npersist = "never"\n'
    )
    return config


def test_a_deleted_record_returns_and_nothing_else_changes(site):
    (a,) = site.start("a")
    assert "no ownership lease" not in a.mount.log()
    before, worker = site.record(), a.mount.worker_pid
    (path := site.store / ".ckptfs-tier/owner").unlink()
    wait_until(lambda: path.exists() and site.record().cluster, "the record", 0.5)
    after = site.record()
    assert (after.id, after.cluster.generation) == (before.id, before.cluster.generation)
    assert a.mount.worker_pid == worker
    save(a, "file", "text")
