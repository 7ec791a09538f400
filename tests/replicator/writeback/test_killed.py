"""Kills the worker or the whole node at the n-th step of uploads, commits, renames and deletions, for many n.

The mounts are real, on a directory and on a real S3 service. At each kill, a reader of the object store must see
consistent files. After recovery, the mount and the store have the same files, and no multipart upload is left.
tests/fs/cache/space/test_admission.py does the same for evictions.
"""

import contextlib
import itertools
import os
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Protocol

import pytest

from fs.errors import CkptfsError
from mount.protocol import client
from mount.protocol.answers import WaitAnswer
from mount.protocol.requests import WaitRequest
from mount.system.run_dir import RunDir
from tests.s3.bucket import PREFIX, Bucket
from tests.support import harness
from tests.support.disk import Disk
from tests.support.harness import Mount, pid_alive
from tests.support.services.rgw import Rgw
from tests.support.tiers import by_tier
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.walking import paths_below
from tests.support.workloads import seeds, training_story
from tests.support.workloads.training_story import Story, check_bucket

POINTS = "upload: commit: janitor: store: make: unlink: rename: setattr:"


class StoreAccess(Protocol):
    """Direct access to an object store, without ckptfs."""

    options: tuple[str, ...]
    environment: dict[str, str]
    config: str

    def objects(self) -> Mapping[str, bytes]:
        """Returns the contents of all objects by key."""

    def uploads(self) -> list[str]:
        """Returns the unfinished multipart uploads."""


class Directory:
    """An object store in a directory."""

    def __init__(self, disk: Disk) -> None:
        self.root = disk.path
        self.options = disk.option
        self.environment: dict[str, str] = {}
        self.config = ""

    def objects(self) -> dict[str, bytes]:
        found = {}
        for path in paths_below(self.root, without=".ckptfs"):
            key = str(path.relative_to(self.root))
            if ".ckptfs" not in key and path.is_file():
                with contextlib.suppress(FileNotFoundError):  # the mount has just deleted it
                    found[key] = path.read_bytes()
        return found

    def uploads(self) -> list[str]:
        return [str(path) for path in self.root.glob(".ckptfs-tier/uploads/*")]


class S3:
    """An object store in an S3 bucket."""

    def __init__(self, rgw: Rgw) -> None:
        self._bucket = Bucket(rgw)
        self.options = ("--durable", f"s3://{self._bucket.name}/{PREFIX}")
        self.environment = rgw.credentials_env()
        self.config = f'[s3]\nendpoint_url = "{rgw.endpoint_url}"\naddressing_style = "path"\n'
        # so that renamed files are copied in parts
        self.config += f"max_copy_bytes = {5 * training_story.MIB}\n"

    def objects(self) -> dict[str, bytes]:
        found = self._bucket.objects()
        return {key: data for key, data in found.items() if not key.endswith("/")}

    def uploads(self) -> list[str]:
        return self._bucket.uploads()


class Node:
    """A mount that is killed and mounted again."""

    def __init__(self, bucket: StoreAccess, base: Path, lane: str) -> None:
        config = base / "c.toml"
        config.write_text('part_size = "5MiB"\n' + bucket.config)
        self.bucket = bucket
        self._arguments = (*bucket.options, "--config", str(config))
        self.mount = Mount.start(
            size="256MiB",
            lane=lane,
            extra_args=self._arguments,
            env={"CKPTFS_FAULTS": "1"} | bucket.environment,
        )
        self.path = self.mount.path
        self._run = RunDir(self.mount.name, self.mount.run_dir)
        self.order = self.mount.run_dir / self.mount.name / "index" / "fault"

    def is_dead(self) -> bool:
        return not pid_alive(self.mount.supervisor_pid)

    def wait_durable(self) -> None:
        """Waits until all files are uploaded. Raises OSError if the node dies."""
        deadline_s = time.monotonic() + DEADLINE_S
        while True:
            answer = WaitAnswer(timed_out=True)
            try:
                answer = client.ask(self._run.control, WaitRequest(timeout_s=5.0))
            except CkptfsError, OSError:  # the worker was killed
                time.sleep(0.02)
            if not answer.timed_out:
                return
            if self.is_dead():
                raise OSError("the node is dead")
            assert time.monotonic() < deadline_s, (
                f"never durable: {answer.unsaved}\n{self.mount.log()}"
            )

    def go_online(self) -> None:
        self.mount.mount(size="256MiB", extra_args=self._arguments)


@pytest.fixture
def lane() -> str:
    return "plain" if harness.why_no_passthrough() else "passthrough"


@pytest.fixture
def directory_node(lane: str, disk: Disk, tmp_path: Path, make_mount: object) -> Iterator[Node]:
    node = Node(Directory(disk), tmp_path, lane)
    yield node
    node.mount.close()


@pytest.fixture
def s3_node(lane: str, rgw: Rgw, tmp_path: Path, make_mount: object) -> Iterator[Node]:
    node = Node(S3(rgw), tmp_path, lane)
    yield node
    node.mount.close()


def prepare_story(node: Node, nth: int) -> tuple[str, Story]:
    """Creates a directory and waits until it is uploaded. Returns its name and the story to run in it."""
    top = f"x{nth}"
    training_story.prepare(node.path, top)
    node.wait_durable()
    return top, Story(node.path, top, node.wait_durable)


def check_recovered(node: Node, top: str, story: Story, label: str) -> None:
    """Checks that the mount has all acknowledged changes, and that the bucket has exactly the files of the mount."""
    node.order.unlink(missing_ok=True)  # still exists if that step was not reached
    node.wait_durable()
    found = training_story.tree(node.path, top)
    story.check_tree(found)
    objects = node.bucket.objects()
    assert {key: data for key, data in objects.items() if key.startswith(f"{top}/")} == found, label
    wait_until(lambda: node.bucket.uploads() == [], f"{label}: no upload is left over")
    training_story.end(node.path, top)  # `prepare_story` waits for the deletions


class Watcher:
    """Checks a bucket again and again in a thread. *wrong*: the first inconsistency; *looks*: the number of checks."""

    def __init__(self, bucket: Directory) -> None:
        self._bucket = bucket
        self.wrong = ""
        self.looks = 0

    @contextlib.contextmanager
    def watching(self, top: str) -> Iterator[None]:
        """Checks the directory *top* until the block ends."""
        over = threading.Event()
        thread = threading.Thread(target=self._run, args=(top, over))
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join(DEADLINE_S)

    def _run(self, top: str, over: threading.Event) -> None:
        while not over.wait(0.03) and not self.wrong:
            before = self._stamps()
            try:
                objects = self._bucket.objects()
            except FileNotFoundError:
                continue
            if self._stamps() != before:
                continue  # the bucket changed while it was read
            self.looks += 1
            try:
                check_bucket(objects, top)
            except AssertionError as error:
                self.wrong = str(error)

    def _stamps(self) -> list[tuple[str, int]]:
        found = []
        for directory, _, names in os.walk(self._bucket.root):
            for name in names:
                try:
                    at = os.path.join(directory, name)
                    found.append((at, os.stat(at).st_ctime_ns))
                except FileNotFoundError:
                    found.append((at, 0))
        return sorted(found)


def kill_worker(node: Node, nth: int, watcher: Watcher) -> bool:
    """Runs the story and kills the worker at the nth step. Returns whether there was such a step."""
    top, story = prepare_story(node, nth)
    node.order.write_text(f"nth {nth} {POINTS}")
    with watcher.watching(top):
        story.play()  # no call fails
    assert not watcher.wrong, f"killed at step {nth}: {watcher.wrong}"
    died = not node.order.exists()
    check_recovered(node, top, story, f"killed at step {nth}")
    return died


def kill_node(node: Node, nth: int) -> bool:
    """Runs the story, kills worker and supervisor at the nth step, and checks the bucket before the next mount.

    Returns whether there was such a step.
    """
    top, story = prepare_story(node, nth)
    node.order.write_text(f"node nth {nth} {POINTS}")
    with contextlib.suppress(OSError):
        story.play()
    died = not node.order.exists()
    if died:
        wait_until(node.is_dead, "the node is dead")
        check_bucket(node.bucket.objects(), top)
        node.go_online()
    check_recovered(node, top, story, f"killed at step {nth}")
    return died


@pytest.mark.long
def test_the_store_is_consistent_after_a_worker_crash(
    directory_node: Node, pytestconfig: pytest.Config
) -> None:
    """test_a_crash_at_any_step_of_an_upload_loses_no_file covers all steps, without a mount."""
    node = directory_node
    assert isinstance(node.bucket, Directory)
    watcher = Watcher(node.bucket)
    stride = pytestconfig.getoption("--worker-kill-stride")
    first = 1 + seeds.seed() % stride
    print(f"first step: {first}")
    kills = 0
    for nth in itertools.count(first, stride):
        if not kill_worker(node, nth, watcher):
            break
        kills += 1
    assert nth > 60
    assert node.mount.state()["worker_restarts"] == kills
    assert watcher.looks > kills


def kill_nodes(node: Node, stride: int) -> None:
    """Kills the node at every *stride*-th step, from the one that the seed selects."""
    first = 1 + seeds.seed() % stride
    print(f"first step: {first}")
    for nth in itertools.count(first, stride):
        if not kill_node(node, nth):
            break
    assert nth > 60


def test_the_store_is_consistent_after_a_node_crash(
    directory_node: Node, pytestconfig: pytest.Config
) -> None:
    kill_nodes(directory_node, pytestconfig.getoption("--node-kill-stride") or by_tier(27, 9))


@pytest.mark.long
def test_an_s3_bucket_is_consistent_after_a_node_crash(
    s3_node: Node, pytestconfig: pytest.Config
) -> None:
    kill_nodes(s3_node, 2 * (pytestconfig.getoption("--node-kill-stride") or 9))
