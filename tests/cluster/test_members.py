"""A node restarts after etcd has compacted its history; a tracker file survives the loss of its node."""

import contextlib
import errno
import os
import threading

import pytest
import trio

from replicator.cluster.etcd import Etcd
from tests.cluster.conftest import NodeMaker
from tests.cluster.replication.test_copies import members_of, state
from tests.support.waiting import DEADLINE_S, wait_until


def test_restarted_node_sees_all_missed_changes(nodes_own_etcd: NodeMaker) -> None:
    nodes = nodes_own_etcd
    one, two = nodes.add("a"), nodes.add("b")
    (one.path / "d/deep").mkdir(parents=True)
    for name in ("stays", "goes", "d/moves", "d/changes"):
        (one.path / name).write_bytes(b"before")
    assert sorted(os.listdir(two.path / "d")) == ["changes", "deep", "moves"]
    two.kill_supervisor()
    (one.path / "goes").unlink()
    (one.path / "d/moves").rename(one.path / "moved")
    (one.path / "d/changes").write_bytes(b"after")
    (one.path / "d/deep").rmdir()
    (one.path / "new").mkdir()
    (one.path / "new/file").write_bytes(b"new")

    async def compact_history() -> None:
        client = Etcd(nodes.etcd.endpoints)
        _, revision = await client.get(b"/")
        await client.compact(revision)

    trio.run(compact_history)
    nodes.remount(two, "b")
    nodes.agree()
    assert (two.path / "d/changes").read_bytes() == b"after"


@pytest.mark.parametrize("how", ["renamed", "in-place"])
@pytest.mark.timed
def test_replicated_tracker_file_is_readable_after_node_loss(nodes: NodeMaker, how: str) -> None:
    """After an fsync, readers see that step or a newer one: never an older or incomplete one, and no error.

    Exception: a file that is rewritten in place, as by Megatron, is lost if the node dies between a write and its
    replication. Reads then fail until the file is written again.
    """
    nodes.settings = '[[rules]]\npath = "latest*"\nfsync = "replicated"\n'
    one, two, _ = map(nodes.add, "abc")
    written = "latest.tmp" if how == "renamed" else "latest"
    saved = 0
    seen: list[int] = []
    errors: list[OSError] = []
    over = threading.Event()

    def poll() -> None:
        while not over.is_set():
            try:
                text = (two.path / "latest").read_text()
            except FileNotFoundError:
                continue
            except OSError as error:
                errors.append(error)
                continue
            if text or seen:  # empty at first: created, but not yet written
                seen.append(int(text or 0))

    def kill() -> None:
        wait_until(lambda: saved > 20, "twenty steps")
        one.kill_supervisor()

    poller, killer = threading.Thread(target=poll), threading.Thread(target=kill)
    poller.start()
    killer.start()
    try:
        with contextlib.suppress(OSError):
            for step in range(1, 100_000):
                with open(one.path / written, "w") as file:
                    file.write(str(step))
                    file.flush()
                    os.fsync(file.fileno())
                if how == "renamed":
                    (one.path / "latest.tmp").rename(one.path / "latest")
                saved = step
        killer.join()
        wait_until(lambda: "a" not in members_of(two), "removal of node a")
        count = len(seen) + len(errors)
        wait_until(lambda: len(seen) + len(errors) > count + 2, "reads after the removal")
    finally:
        over.set()
        poller.join(DEADLINE_S)
        killer.join()
    assert seen == sorted(seen)
    if how == "in-place" and state(two.path / "latest") == "lost":
        assert {error.errno for error in errors} == {errno.EIO}
    else:
        assert errors == []
        # the last step may be complete although its fsync or rename failed
        assert int((two.path / "latest").read_text()) in (saved, saved + 1)
    for name in ("latest", "latest.tmp"):
        (two.path / name).write_text("anew")
    nodes.agree({"latest": b"anew", "latest.tmp": b"anew"})


@pytest.mark.timed
def test_the_name_of_a_live_node_is_refused(nodes: NodeMaker) -> None:
    first = nodes.add("a")
    with pytest.raises(AssertionError, match="already has a node a"):
        nodes.add("a")
    (first.path / "f").write_bytes(b"x")
    assert list(first.ask("nodes")["nodes"]) == ["a"]
