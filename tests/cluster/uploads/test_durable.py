"""A cluster with an object store: all nodes read from it, one publishes, and another takes over if that one dies."""

import errno
import itertools
import json
import os
import random
import re
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from fs.storage.object_metadata import parse_metadata
from fs.storage.options import S3Options, open_store
from mount.protocol import client
from mount.protocol.permissions import HIDDEN
from mount.protocol.requests import UnsavedRequest, WaitRequest
from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import cluster_of, kill_node, state, wait_replicated
from tests.mount.control.test_permissions import BOB, acting_as
from tests.support.disk import is_held
from tests.support.harness import Mount
from tests.support.tiers import by_tier
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until
from tests.support.walking import stored_files

MIB = 1 << 20


@pytest.fixture
def nodes(nodes: NodeMaker, store: Path) -> NodeMaker:
    """Nodes with an object store (a directory)."""
    return with_store(nodes, store)


@pytest.fixture
def nodes_own_etcd(nodes_own_etcd: NodeMaker, store: Path) -> NodeMaker:
    return with_store(nodes_own_etcd, store)


def with_store(nodes: NodeMaker, store: Path) -> NodeMaker:
    nodes.options = ("--durable", f"file://{store}")
    return nodes


def wait_durable(mount: Mount, *paths: Path) -> None:
    wanted = paths or (mount.path,)
    # enough for a busy machine
    mount.cli("wait", *map(str, wanted), "--until", "durable", "--timeout", DEADLINE, "-q")


def durable_of(mount: Mount) -> dict[str, Any]:
    durable = mount.status()["durable"]
    assert isinstance(durable, dict)
    return durable


def leader_of(mount: Mount) -> str:
    return str(durable_of(mount)["publishing_node"])


def objects(store: Path) -> dict[str, bytes]:
    """Returns the contents of all objects by key."""
    return stored_files(store)


def test_files_of_all_nodes_become_durable(nodes: NodeMaker, store: Path) -> None:
    one, two, three = (nodes.add(name) for name in "abc")
    data = {
        f"d/{each}{number}": os.urandom(number * 5 * MIB + 7)
        for each in "abc"
        for number in (0, 1, 3)
    }
    (one.path / "d").mkdir()
    for name, content in data.items():
        mount = {"a": one, "b": two, "c": three}[name[2]]
        (mount.path / name).write_bytes(content)
    for mount in (one, two, three):
        wait_durable(mount)
        assert all(state(mount.path / name) == "durable" for name in data)
        assert durable_of(mount)["pending_objects"] == 0
    found = objects(store)
    assert {name: found.get(name) for name in data} == data
    assert len({leader_of(mount) for mount in (one, two, three)}) == 1
    (two.path / "d/a1").rename(two.path / "d/moved")
    (three.path / "d/b1").unlink()
    (one.path / "d/c1").write_bytes(b"again")
    wait_durable(three)
    wait_until(lambda: "d/b1" not in objects(store), "the deletion")
    found = objects(store)
    assert "d/a1" not in found
    assert found["d/moved"] == data["d/a1"]
    assert found["d/c1"] == b"again"


@pytest.mark.timed
@pytest.mark.long
def test_only_the_upload_leader_loads_all_names(nodes: NodeMaker, store: Path) -> None:
    mounts = {name: nodes.add(name, "--replicas", "0") for name in "abc"}
    first = leader_of(mounts["a"])
    saver, other = (mount for name, mount in mounts.items() if name != first)
    (saver.path / "d").mkdir()
    for number in range(100):
        (saver.path / f"d/{number}").write_bytes(b"x")
    wait_durable(other)
    assert len(objects(store)) == 100
    assert durable_of(other)["written_objects"] == durable_of(mounts[first])["written_objects"]
    assert [mount.status()["files"] for mount in (mounts[first], saver, other)] == [100, 100, 0]
    # a node that does not publish lists pending files, too
    with (saver.path / "d/0").open("ab") as file:
        file.write(b"more")
        unsaved = saver.cli("unsaved", str(saver.path)).stdout
        assert "d/0" in unsaved
        assert "open for writing" in unsaved
    for mount in (mounts[first], saver):
        with (mount.path / "d/1").open("ab"):
            waited = mount.cli(
                "wait", str(mount.path / "d/1"), "--timeout", "0", "--json", check=False
            )
            assert json.loads(waited.stdout)["unsaved_count"] == 1
    mounts[first].kill_supervisor()
    wait_durable(other, other.path / "d")
    assert objects(store)["d/0"] == b"xmore"
    assert leader_of(other) != first


def test_tracker_file_is_uploaded_after_its_checkpoint(nodes: NodeMaker, store: Path) -> None:
    """Nodes save in turns. The upload leader is killed repeatedly, and restarts with its memory."""
    mounts = {name: nodes.add(name) for name in "abc"}
    saved: dict[int, dict[str, bytes]] = {}
    wrong: list[str] = []
    over = threading.Event()

    def watch() -> None:
        while not over.is_set():
            try:
                step = int((store / "run/latest").read_text())
            except FileNotFoundError:
                continue
            for name, content in saved[step].items():
                try:
                    found = (store / f"run/step-{step}/{name}").read_bytes()
                except FileNotFoundError:
                    found = b""
                if found != content and (store / "run/latest").read_text() == str(step):
                    wrong.append(f"latest names step {step}, but {name} has {len(found)} bytes")
            time.sleep(0.005)

    watcher = threading.Thread(target=watch)
    watcher.start()
    rng = random.Random(4)
    try:
        (mounts["a"].path / "run").mkdir()
        for step, saver in zip(range(1, by_tier(5, 13)), itertools.cycle("abcb"), strict=False):
            mount = mounts[saver]
            content = {
                f"rank-{rank}": rng.randbytes(rng.choice([100, MIB, 9 * MIB])) for rank in range(3)
            }
            saved[step] = content
            directory = mount.path / f"run/step-{step}"
            directory.mkdir()
            for name, data in content.items():
                (directory / name).write_bytes(data)
            new = mount.path / "run/latest.tmp"
            new.write_text(str(step))
            new.rename(mount.path / "run/latest")
            if step % 4 == 0:
                wait_until(lambda m=mount: leader_of(m) != "", "a leader")
                name = leader_of(mount)
                mounts[name].kill_supervisor()
                nodes.remount(mounts[name], name)
            elif step % 4 == 2:
                mounts[leader_of(mount) or saver].kill_worker()
        for mount in mounts.values():
            wait_durable(mount)
    finally:
        over.set()
        watcher.join()
    assert wrong == []
    found = objects(store)
    assert found["run/latest"] == b"%d" % max(saved)
    for step, content in saved.items():
        for name, data in content.items():
            assert found[f"run/step-{step}/{name}"] == data


@pytest.mark.timed
def test_another_node_takes_over_uploads_from_a_lost_leader(nodes: NodeMaker, store: Path) -> None:
    one, two, three = (nodes.add(name) for name in "abc")
    mounts = {"a": one, "b": two, "c": three}
    (one.path / "d").mkdir()
    data = {f"d/f{number}": os.urandom(number * 3 * MIB + 1) for number in range(6)}
    first = leader_of(one)
    for name, content in data.items():
        (mounts[first].path / name).write_bytes(content)
    wait_replicated(mounts[first].path, mount=mounts[first])
    others = [mount for name, mount in mounts.items() if name != first]
    kill_node(mounts[first], others[0], first)
    for mount in others:
        wait_durable(mount)
        assert leader_of(mount) != first
    assert {name: objects(store).get(name) for name in data} == data


@pytest.mark.timed
@pytest.mark.long
def test_files_without_a_replica_are_read_from_the_store(nodes: NodeMaker, store: Path) -> None:
    nodes.settings += "replicas = 0\n"
    one, two = map(nodes.add, "ab")
    data = {"small": b"x" * 1000, "large": os.urandom(20 * MIB)}
    for name, content in data.items():
        (one.path / name).write_bytes(content)
    (one.path / "link").symlink_to("small")
    wait_durable(two)
    kill_node(one, two, "a")
    assert state(two.path / "large") == "remote"
    assert cluster_of(two)["lost_files"] == 0
    for name, content in data.items():
        assert (two.path / name).read_bytes() == content
    assert (two.path / "link").read_bytes() == data["small"]
    # also after all nodes have died, and only etcd is left
    two.kill_supervisor()
    three = nodes.add("c")
    assert sorted(os.listdir(three.path)) == ["large", "link", "small"]
    for name, content in data.items():
        assert (three.path / name).read_bytes() == content
    (three.path / "small").unlink()
    (three.path / "link").unlink()
    (three.path / "large").rename(three.path / "huge")
    wait_durable(three)
    wait_until(lambda: sorted(objects(store)) == ["huge"], "the changes in the store")
    assert objects(store)["huge"] == data["large"]


@pytest.mark.long
def test_cluster_stores_more_than_fits_into_memory(nodes: NodeMaker, store: Path) -> None:
    one, two = (nodes.add(name, size="96MiB") for name in "ab")
    data = {f"f{number}": os.urandom(16 * MIB) for number in range(12)}
    for name, content in data.items():
        (one.path / name).write_bytes(content)
    wait_durable(two)
    for mount in (two, one):
        for name, content in data.items():
            assert (mount.path / name).read_bytes() == content
    assert {name: objects(store).get(name) for name in data} == data
    assert cluster_of(one)["lost_files"] == 0


@pytest.mark.long
def test_many_files_are_evicted_with_few_etcd_requests(nodes: NodeMaker, store: Path) -> None:
    one, two = (nodes.add(name, "--replicas", "0") for name in "ab")
    (one.path / "d").mkdir()
    for number in range(300):
        (one.path / f"d/f{number}").write_bytes(b"%d" % number)
    wait_durable(one)
    before = cluster_of(one)["etcd_transactions"]
    one.cli("evict", "-r", str(one.path / "d"))
    time.sleep(1)  # until the evictions are recorded in etcd
    assert cluster_of(one)["etcd_transactions"] - before < 150  # includes unrelated ones
    for number in range(0, 300, 50):
        assert (two.path / f"d/f{number}").read_bytes() == b"%d" % number


def test_uploaded_replicas_make_room_for_new_ones(nodes: NodeMaker) -> None:
    nodes.settings += '[[rules]]\npath = "here/**"\npersist = "never"\n'
    one = nodes.add("a", size="1GiB")
    nodes.add("b", size="96MiB")
    (one.path / "here").mkdir()
    for directory, count in (("d", 5), ("here", 2)):
        (one.path / directory).mkdir(exist_ok=True)
        for number in range(count):
            (one.path / f"{directory}/f{number}").write_bytes(bytes(16 * MIB))
        # if b is asked before the uploads are finished, it refuses new replicas for 30 s
        path = str(one.path / directory)
        one.cli("wait", path, "--until", "replicated", "--timeout", DEADLINE, "-q")


def test_fsync_and_persist_on_a_node_that_is_not_the_leader(nodes: NodeMaker, store: Path) -> None:
    nodes.settings += (
        '[[rules]]\npath = "now/**"\nfsync = "durable"\n'
        '[[rules]]\npath = "never/**"\npersist = "never"\n'
    )
    one, two = map(nodes.add, "ab")
    other = {"a": two, "b": one}[leader_of(one)]
    for name in ("now", "never"):
        (other.path / name).mkdir()
    with (other.path / "now/f").open("wb") as file:
        file.write(b"now")
        file.flush()
        os.fsync(file.fileno())
        assert objects(store)["now/f"] == b"now"
    (other.path / "never/f").write_bytes(b"never")
    time.sleep(1)
    assert "never/f" not in objects(store)
    other.cli("persist", str(other.path / "never/f"))
    wait_until(lambda: objects(store).get("never/f") == b"never", "the upload")


def test_concurrent_fsyncs_cost_etcd_linearly(nodes: NodeMaker, store: Path) -> None:
    nodes.settings += '[[rules]]\npath = "**"\nfsync = "durable"\n'
    one = nodes.add("a")
    paths = [one.path / f"rank{number}" for number in range(32)]
    for path in paths:
        path.write_bytes(b"x")
    wait_durable(one)
    together = threading.Barrier(len(paths) + 1, timeout=DEADLINE_S)

    def fsync(path):
        with path.open("rb") as file:
            together.wait()
            together.wait()
            os.fsync(file.fileno())

    with ThreadPoolExecutor(len(paths)) as threads:
        results = threads.map(fsync, paths)
        together.wait()
        before = one.status()["cluster"]["etcd_requests"]
        together.wait()
        list(results)
    assert one.status()["cluster"]["etcd_requests"] - before < 6 * len(paths)


@pytest.mark.timed
@pytest.mark.long
def test_persist_survives_the_death_of_the_leader(
    nodes: NodeMaker, tmp_path: Path, store: Path
) -> None:
    nodes.settings += '[[rules]]\npath = "**"\npersist = "never"\n'
    mounts = {name: nodes.add(name) for name in "ab"}
    leader = mounts.pop(leader_of(mounts["a"]))
    (other,) = mounts.values()
    for name in ("wanted", "other", "uploaded"):
        (other.path / name).write_bytes(name.encode())
    uploaded = other.path / "uploaded"
    other.cli("persist", str(uploaded), "--wait")
    uploaded.chmod(0o600)
    hidden = store.rename(tmp_path / "hidden")  # uploads fail
    other.cli("persist", str(other.path / "wanted"), str(uploaded))
    leader.kill_supervisor()
    hidden.rename(store)
    wait_until(lambda: objects(store).get("wanted") == b"wanted", "the upload")
    wait_durable(other, uploaded)
    assert "other" not in objects(store)


@pytest.mark.long
def test_all_nodes_show_why_a_file_is_not_uploaded(nodes: NodeMaker) -> None:
    for path in ("never", "many/**"):
        nodes.settings += f'[[rules]]\npath = "{path}"\npersist = "never"\n'
    mounts = [nodes.add(name) for name in "ab"]
    for name in ("never", "saved"):
        (mounts[0].path / name).write_bytes(name.encode())
    (mounts[0].path / "many").mkdir()
    for number in range(500):  # too many for one message between nodes
        (mounts[0].path / f"many/never-{number}").write_bytes(b"n")
    wait_durable(mounts[0], mounts[0].path / "saved")

    def shown(mount: Mount, directory: str) -> dict[str, str]:
        output = mount.cli("ls", str(mount.path / directory), "--json").stdout
        entries = json.loads(output)["entries"]
        return {each["name"]: each["store"] for each in entries if each["kind"] == "file"}

    for mount in mounts:
        assert shown(mount, "") == {"never": "skipped", "saved": "durable"}
        assert set(shown(mount, "many").values()) == {"skipped"}


def test_node_with_another_object_store_is_refused(
    nodes: NodeMaker, tmp_path: Path, store: Path
) -> None:
    nodes.add("a")
    (tmp_path / "other").mkdir()
    expected = f"this cluster uses the store file://{store}: mount with"
    for options in ((), ("--durable", f"file://{tmp_path / 'other'}")):
        nodes.options = options
        with pytest.raises(AssertionError, match=re.escape(expected)):
            nodes.add("b")


def test_unmounting_the_last_node_uploads_pending_files(nodes: NodeMaker, store: Path) -> None:
    nodes.settings += '[[rules]]\npath = "**"\npersist = "every 1h"\n'
    one, two = map(nodes.add, "ab")
    for number in range(3):
        (one.path / "x").write_bytes(b"%d" % number)
        (two.path / "y").write_bytes(b"%d" % number)
        time.sleep(0.3)
    assert one.cli("umount", str(one.path)).returncode == 0
    assert two.cli("umount", str(two.path)).returncode == 0
    assert objects(store) == {"x": b"2", "y": b"2"}


class Story:
    """Random changes of a tree, each on a random node. Impossible ones, like removing a missing file, are skipped."""

    def __init__(self, seed: int, roots: list[Path]) -> None:
        self.rng = random.Random(seed)
        self._roots = roots
        self._names = [f"{a}{b}" for a in ("x/", "y/", "") for b in "abcd"]

    def step(self) -> None:
        """Makes one change."""
        root = self.rng.choice(self._roots)
        one, two = (root / self.rng.choice(self._names) for _ in range(2))
        act = self.rng.choice(
            ["write"] * 6
            + [
                "append",
                "large",
                "rename",
                "rename",
                "rename",
                "unlink",
                "unlink",
                "mkdir",
                "mkdir",
            ]
            + ["link", "symlink", "chmod", "truncate", "rmdir", "replace", "replace"]
        )
        try:
            getattr(self, f"_{act}")(one, two)
        except FileNotFoundError, FileExistsError, NotADirectoryError, IsADirectoryError:
            pass
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EINVAL, errno.EPERM):
                raise

    def _write(self, one: Path, two: Path) -> None:
        if not one.is_symlink():
            one.write_bytes(self.rng.randbytes(self.rng.choice([1, 1000, 70_000])))

    def _append(self, one: Path, two: Path) -> None:
        if one.is_file():
            with one.open("ab") as file:
                file.write(b"more")

    def _large(self, one: Path, two: Path) -> None:
        if not one.is_symlink():
            one.write_bytes(self.rng.randbytes(9 * MIB))

    def _rename(self, one: Path, two: Path) -> None:
        one.rename(two)

    def _replace(self, one: Path, two: Path) -> None:
        new = one.with_name("new.tmp")
        new.write_bytes(self.rng.randbytes(100))
        try:
            new.rename(one)
        except OSError:
            new.unlink()

    def _unlink(self, one: Path, two: Path) -> None:
        one.unlink()

    def _mkdir(self, one: Path, two: Path) -> None:
        one.parent.mkdir(exist_ok=True)
        if self.rng.random() < 0.2:
            one.mkdir()

    def _rmdir(self, one: Path, two: Path) -> None:
        one.rmdir()

    def _link(self, one: Path, two: Path) -> None:
        if one.is_file() and not one.is_symlink():
            os.link(one, two)

    def _symlink(self, one: Path, two: Path) -> None:
        one.symlink_to("somewhere")

    def _chmod(self, one: Path, two: Path) -> None:
        if one.is_file():
            one.chmod(self.rng.choice([0o600, 0o640, 0o755]))

    def _truncate(self, one: Path, two: Path) -> None:
        if one.is_file():
            os.truncate(one, self.rng.choice([0, 5, 2000]))


def tree_of(root: Path) -> dict[str, tuple[str, int, bytes]]:
    """Returns the expected objects of a tree: type, permissions and contents by key."""
    found = {}
    for path in sorted(root.rglob("*")):
        key = str(path.relative_to(root))
        mode = stat.S_IMODE(path.lstat().st_mode)
        if path.is_symlink():
            found[key] = ("symlink", 0, os.readlink(path).encode())
        elif path.is_dir():
            found[key + "/"] = ("directory", mode, b"")
        else:
            found[key] = ("file", mode, path.read_bytes())
    return found


def store_tree(store: Path) -> dict[str, tuple[str, int, bytes]]:
    """Returns the existing objects in the form of `tree_of`, read without a node."""
    opened = open_store(f"file://{store}", S3Options())
    found = {}
    page = opened.list("", deep=True)
    for listed in page.objects:
        data, info = opened.read(listed.key, 32 * MIB)
        meta = parse_metadata(info.meta, info.size)
        assert meta.kind is not None
        mode = 0 if meta.kind == "symlink" else meta.mode or 0
        found[listed.key] = (meta.kind, mode, data)
    assert page.next_token is None
    return found


@pytest.mark.parametrize(
    "seed", [int(text) for text in os.environ.get("CKPTFS_STORE_SEEDS", "1").split()]
)
def test_store_matches_the_namespace_after_random_kills(
    nodes: NodeMaker, store: Path, seed: int
) -> None:
    print(f"seed {seed}")
    mounts = {name: nodes.add(name) for name in "abc"}
    story = Story(seed, [mount.path for mount in mounts.values()])
    count = by_tier(60, 200)
    for number in range(count):
        story.step()
        if number % 25 == 20:
            mounts[story.rng.choice("abc")].kill_worker()
        if number == count // 2:
            name = leader_of(mounts["a"]) or "a"
            mounts[name].kill_supervisor()
            nodes.remount(mounts[name], name)
    for mount in mounts.values():
        wait_durable(mount)
    trees = [tree_of(mount.path) for mount in mounts.values()]
    assert trees[0] == trees[1] == trees[2]
    wait_until(lambda: not durable_of(mounts["a"])["pending_objects"], "no pending objects")
    assert store_tree(store) == trees[0]


def test_new_cluster_imports_existing_objects(nodes: NodeMaker, store: Path) -> None:
    """The objects are from an earlier cluster, which has lost its memory and its etcd, and from other tools."""
    first = nodes.add("a")
    data = {"run/step-1/model": os.urandom(9 * MIB), "run/latest": b"1", "top": b""}
    (first.path / "run/step-1").mkdir(parents=True)
    (first.path / "run/empty").mkdir()
    for name, content in data.items():
        (first.path / name).write_bytes(content)
    (first.path / "run/latest").chmod(0o640)
    os.utime(first.path / "run/latest", ns=(10**18, 10**18))
    (first.path / "run/link").symlink_to("latest")
    wait_durable(first)
    before = tree_of(first.path)
    first.kill_supervisor()
    (store / "others/deep").mkdir(parents=True)
    (store / "others/deep/file").write_bytes(b"of others")
    nodes.url += "-anew"
    for name in "bc":
        mount = nodes.add(name, "--take-over")
        assert (mount.path / "run/latest").stat().st_mtime_ns == 10**18
        found = tree_of(mount.path)
        assert found.pop("others/") == ("directory", 0o755, b"")
        assert found.pop("others/deep/") == ("directory", 0o755, b"")
        assert found.pop("others/deep/file")[2] == b"of others"
        assert found == before
        wait_durable(mount)
    # nothing was uploaded again
    assert durable_of(mount)["written_objects"] == 0
    (mount.path / "run/latest").write_bytes(b"2")
    (mount.path / "run/step-1/model").unlink()
    (mount.path / "others").rename(mount.path / "ours")
    wait_durable(mount)
    deleted = store / "run/step-1/model", store / "others/deep/file"
    wait_until(lambda: not any(path.exists() for path in deleted), "the deletions")
    assert objects(store) == {
        "run/latest": b"2",
        "run/link": b"latest",
        "top": b"",
        "ours/deep/file": b"of others",
    }


def test_large_directory_is_renamed_with_few_etcd_requests(nodes: NodeMaker, store: Path) -> None:
    count = 3000  # more than etcd returns at once
    (store / "many").mkdir()
    for number in range(count):
        (store / f"many/{number}").write_bytes(b"%d" % number)
    mounts = [nodes.add(name) for name in "ab"]
    assert all(len(os.listdir(mount.path / "many")) == count for mount in mounts)
    # not on the upload leader, which sends other requests to etcd now
    one, two = mounts if leader_of(mounts[0]) == "b" else mounts[::-1]
    before = cluster_of(one)["etcd_requests"]
    (one.path / "many").rename(one.path / "renamed")
    assert cluster_of(one)["etcd_requests"] - before < 50  # includes unrelated ones
    assert not (two.path / "many").exists()
    names = os.listdir(two.path / "renamed")
    assert len(names) == count
    assert (two.path / "renamed" / names[0]).read_text() == names[0]


def test_reads_from_the_store_wait_for_etcd(nodes_own_etcd: NodeMaker, store: Path) -> None:
    nodes, etcd = nodes_own_etcd, nodes_own_etcd.etcd
    one, two = (nodes.add(name, "--replicas", "0") for name in "ab")
    writer, reader = {"a": (one, two), "b": (two, one)}[leader_of(one)]
    (writer.path / "f").write_bytes(b"f")
    wait_durable(writer)
    writer.cli("evict", str(writer.path / "f"))
    with open(reader.path / "f", "rb", buffering=0) as file, ThreadPoolExecutor(1) as pool:
        etcd.kill()
        read = pool.submit(file.read)
        time.sleep(3)
        etcd.again()
        assert read.result() == b"f"


def test_uploads_continue_after_an_etcd_outage(nodes_own_etcd: NodeMaker, store: Path) -> None:
    nodes, etcd = nodes_own_etcd, nodes_own_etcd.etcd
    one, two = (nodes.add(name) for name in "ab")
    (one.path / "before").write_bytes(b"before")
    wait_durable(two)
    etcd.kill()
    wanted = {"of-a": os.urandom(MIB), "of-b": os.urandom(MIB), "before": b"written meanwhile"}
    with ThreadPoolExecutor() as pool:
        for mount, (name, data) in zip((one, two, one), wanted.items(), strict=True):
            pool.submit((mount.path / name).write_bytes, data)
        try:
            time.sleep(3)
            assert objects(store) == {"before": b"before"}
        finally:
            etcd.again()
    wait_until(lambda: objects(store) == wanted, "uploads of the saved files")
    for mount in (one, two):
        wait_durable(mount)


@pytest.mark.parametrize("publishes", [True, False])
@pytest.mark.long
def test_objects_deleted_by_hand_are_uploaded_again(
    nodes: NodeMaker, store: Path, publishes: bool
) -> None:
    """Either the upload leader or another node notices the loss.

    Only a cluster's first loss is sure to be noticed by `evict`: it makes the leader check all objects.
    """
    one, two = nodes.add("a"), nodes.add("b")
    data = os.urandom(100_000)
    for name in ("f", "g"):
        (one.path / name).write_bytes(data)
    wait_durable(one, one.path)
    wait_durable(two, two.path)
    mount = one if publishes == (leader_of(one) == "a") else two
    mount.cli("prefetch", str(mount.path / "f"))
    (store / "f").unlink()
    assert mount.cli("evict", str(mount.path / "f"), check=False).returncode == 1
    wait_until(lambda: (store / "f").exists(), "uploaded again")
    wait_durable(mount, mount.path / "f")
    (store / "g").unlink()
    wait_durable(two, two.path / "g")
    assert (store / "g").read_bytes() == data


def test_overwritten_file_is_kept_until_its_upload_ends(nodes: NodeMaker, store: Path) -> None:
    """A file without a replica is rewritten as soon as its upload has begun: both versions are uploaded as a whole."""
    one, two = (nodes.add(name, "--replicas", "0") for name in "ab")
    other = two if leader_of(one) == "a" else one
    first, second = os.urandom(MIB) * 128, b"second"
    (other.path / "f").write_bytes(first)
    wait_until(lambda: is_held(other, other.path / "f") or (store / "f").exists(), "its cut", 0.002)
    (other.path / "f").write_bytes(second)
    seen = b""
    deadline_s = time.monotonic() + DEADLINE_S
    while seen != second:
        assert time.monotonic() < deadline_s
        if (store / "f").exists():
            seen = (store / "f").read_bytes()
            assert seen in (first, second)
    uploads = (one if other is two else two).ask("status")["durable"]
    assert uploads["written_bytes"] >= len(first), "the first version was not uploaded"


def test_directory_of_uncached_files_is_renamed_in_the_store(nodes: NodeMaker, store: Path) -> None:
    (store / "others/deep").mkdir(parents=True)
    (store / "others/deep/file").write_bytes(b"of others")
    for name in "ab":
        mount = nodes.add(name)
    (mount.path / "others").rename(mount.path / "ours")
    wait_durable(mount)
    assert objects(store) == {"ours/deep/file": b"of others"}


def test_file_is_uploaded_while_its_old_version_is_open(nodes: NodeMaker, store: Path) -> None:
    """The new version has another node id on the publishing node, and only its writer has the contents."""
    one, two = (nodes.add(name, "--replicas", "0") for name in "ab")
    (one.path / "f").write_bytes(b"old")
    wait_durable(one)
    publisher, writer = (one, two) if leader_of(one) == "a" else (two, one)
    data = os.urandom(9 * MIB)  # uploaded in parts
    with open(publisher.path / "f", "rb"):
        (writer.path / "f").write_bytes(data)
        wait_durable(writer)
    assert objects(store) == {"f": data}


def test_no_node_shows_private_file_names_to_other_users(nodes: NodeMaker) -> None:
    mounts = [nodes.add(name, "--mode", "755") for name in "ab"]  # the store is private
    (mounts[0].path / "private").mkdir(0o700)
    wait_durable(mounts[0])
    for mount in mounts:
        with open(mount.path / "private" / f"secret-{mount.name}", "wb"):
            for request in (UnsavedRequest(), WaitRequest(timeout_s=0.0)):
                with acting_as(BOB):
                    answer = client.ask(mount.run_dir / mount.name / "control.sock", request)
                assert HIDDEN in repr(answer), request
                assert "secret" not in repr(answer), request
