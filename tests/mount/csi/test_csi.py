"""Tests `ckptfs csi` with real gRPC and a real mount, without Kubernetes."""

import errno
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mount import VERSION
from mount.csi.volumes import INLINE_KEY, NAMESPACE_KEY, InvalidVolume, parse_volume
from mount.lifecycle import rename_aside
from mount.protocol import wire
from mount.protocol.requests import LsRequest
from mount.system import mounts
from mount.system.run_dir import RunDir
from tests.frameworks.lib import need_command
from tests.support import harness
from tests.support.harness import REPO_ROOT, Mount
from tests.support.waiting import DEADLINE_S, wait_until

CKPTFS = (sys.executable, "-m", "mount.cli.main")
# Works in the directory argv[1] until the file argv[2] exists, with one file open all the time.
JOB = """
import os, sys, time
os.chdir(sys.argv[1])
log, rounds = os.open("log", os.O_RDWR | os.O_CREAT | os.O_APPEND), 0
while not os.path.exists(sys.argv[2]):
    os.write(log, b"x"); os.fsync(log); os.close(os.dup(log))
    with open("last.tmp", "w") as file:
        file.write(str(rounds))
    os.rename("last.tmp", "last")
    assert open(sys.argv[1] + "/last").read() == str(rounds)
    rounds += 1
    assert os.fstat(log).st_size == rounds
    print(rounds, flush=True)
    time.sleep(0.01)
os.close(log)
"""
# Sends one request to the socket argv[1] as the user argv[2], and prints the last line of the answer.
ASK = """
import os, socket, sys
client = socket.socket(socket.AF_UNIX)
os.chdir(os.path.dirname(sys.argv[1]))
os.setgroups([]); os.setgid(int(sys.argv[2])); os.setuid(int(sys.argv[2]))
client.connect(os.path.basename(sys.argv[1]))
client.sendall(sys.argv[3].encode() + b"\\n")
print(client.makefile().readlines()[-1])
"""


def field(number: int, value: int | str | bytes) -> bytes:
    """Encodes a field of protobuf, independently of the plugin's table of messages."""
    if isinstance(value, int):
        return bytes([number << 3, value])
    data = value.encode() if isinstance(value, str) else value
    size = [len(data)] if len(data) < 128 else [len(data) & 127 | 128, len(data) >> 7]
    return bytes([number << 3 | 2, *size]) + data


class Node:
    """A node with a daemon, a plugin and a stand-in for the kubelet."""

    def __init__(self, mount: Mount) -> None:
        self.mount = mount
        self.log = mount.base / "log"
        self.log.touch()
        self.socket = mount.base / "plugins_registry/csi.ckptfs.io.sock"
        self.socket.parent.mkdir()
        self.processes: list[subprocess.Popen] = []
        self.kubelet = self.spawn(
            sys.executable,
            str(REPO_ROOT / "tests/mount/csi/kubelet.py"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def spawn(self, *command: str | Path, **streams) -> subprocess.Popen:
        with self.log.open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log} | streams
            process = subprocess.Popen(command, env=self.mount.env, cwd="/", text=True, **streams)
        self.processes.append(process)
        return process

    def logged(self, text: str) -> int:
        return self.log.read_text().count(text)

    def start_plugin(self, *options: str) -> None:
        where = ("--name", self.mount.name, "--kubelet-dir", self.mount.base, "--node", "node-1")
        self.plugin = self.spawn(*CKPTFS, "csi", self.mount.path, *where, *options)
        wait_until(lambda: self.call("Identity/Probe")[0] == "OK", "the plugin", 0.1)

    def spawn_daemon(self, *options: str) -> subprocess.Popen:
        fixed = ("--name", self.mount.name, "--size", "64MiB", "--mode", "1777", "--metrics", "")
        self.daemon = self.spawn(
            *CKPTFS, "mount", self.mount.path, "--foreground", *fixed, *options
        )
        return self.daemon

    def start_daemon(self, *options: str) -> None:
        before = self.logged("keeps this mount")
        self.spawn_daemon(*options)
        wait_until(lambda: self.logged("keeps this mount") > before, "the daemon")

    def call(
        self, method: str, request: bytes = b"", timeout_s: float = DEADLINE_S
    ) -> tuple[str, str]:
        method = f"/{method}" if "." in method else f"/csi.v1.{method}"
        line = json.dumps([str(self.socket), method, request.hex(), timeout_s])
        print(line, file=self.kubelet.stdin, flush=True)
        return tuple(json.loads(self.kubelet.stdout.readline()))

    def try_publish(
        self,
        name: str,
        *,
        read_only: bool = False,
        timeout_s: float = DEADLINE_S,
        **attributes: str,
    ) -> tuple[str, str]:
        pairs = {INLINE_KEY: "true", NAMESPACE_KEY: "team"} | attributes
        request = field(1, name) + field(4, str(self.mount.base / name))
        request += field(5, field(2, b"") + field(3, field(1, 1))) + field(6, int(read_only))
        request += b"".join(field(8, field(1, key) + field(2, pairs[key])) for key in pairs)
        return self.call("Node/NodePublishVolume", request, timeout_s)

    def publish(self, name: str, **arguments) -> Path:
        assert self.try_publish(name, **arguments) == ("OK", "")
        return self.mount.base / name

    def unpublish(self, target: Path) -> None:
        request = field(1, target.name) + field(2, str(target))
        assert self.call("Node/NodeUnpublishVolume", request) == ("OK", "")

    def in_pod(self, commands: Path, *command: str | Path) -> subprocess.CompletedProcess[str]:
        """Runs a command that sees the volumes, but neither the mountpoint nor the run directory."""
        # copies of the mounts of other tests would keep these busy
        script = """findmnt -rn -t fuse.ckptfs -o TARGET | grep -v "^$1/" | tac | xargs -r umount -lc
            umount -l "$1/mnt" && mount --bind "$2" "$1/run" && shift 2 && exec "$@" """
        return subprocess.run(
            ["unshare", "-m", "sh", "-c", script, "sh", self.mount.base, commands, *command],
            env=self.mount.env,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )


@pytest.fixture
def node(_nothing_left: None) -> Iterator[Node]:
    if reason := harness.why_no_fuse():
        pytest.skip(reason)
    node = Node(Mount.prepare())
    try:
        yield node
    finally:
        print(node.log.read_text())
        has_traceback = node.logged("Traceback")
        for process in node.processes:
            process.kill()
        for process in node.processes:
            process.communicate(timeout=DEADLINE_S)
        for target, kind in reversed(harness.mounts_under(node.mount.base)):
            if kind == mounts.FUSE_TYPE:
                harness.detach(target)
        node.mount.close()
    assert not has_traceback


@pytest.mark.long
@pytest.mark.mount
def test_a_job_outlives_daemon_and_plugin(node: Node) -> None:
    store = node.mount.base / "store"
    store.mkdir()
    options = ("--durable", str(store))
    node.mount.env["CKPTFS_STOP_GRACE_S"] = "100"
    node.start_plugin()
    node.start_daemon(*options)
    volume, end = node.publish("volume", directory="run"), node.mount.base / "end"
    progress = node.mount.base / "progress"
    with progress.open("w") as out:
        job = node.spawn(sys.executable, "-c", JOB, volume, end, stdout=out)

    def job_continues() -> None:
        size = progress.stat().st_size
        wait_until(lambda: progress.stat().st_size > size + 10 or job.poll(), "the job")
        assert job.poll() is None

    job_continues()
    node.daemon.kill()
    node.daemon.wait(DEADLINE_S)
    node.start_daemon(*options)
    job_continues()

    # an upgrade stops both at once; here the daemon has to wait for the next plugin
    node.plugin.terminate()
    assert node.plugin.wait(DEADLINE_S) == 0
    node.daemon.terminate()
    wait_until(lambda: node.logged("draining: "), "the drain")
    node.start_plugin()
    assert node.daemon.wait(DEADLINE_S) == 0
    # and here the plugin for the next daemon
    node.plugin.terminate()
    node.start_daemon(*options)
    assert node.plugin.wait(DEADLINE_S) == 0
    job_continues()

    end.touch()
    assert job.wait(DEADLINE_S) == 0
    rounds = int(progress.read_text().split()[-1])
    node.mount.cli("wait", str(node.mount.path / "team/run"))
    assert (store / "team/run/log").read_bytes() == b"x" * rounds


@pytest.mark.mount
@pytest.mark.services
def test_a_node_with_its_own_etcd_continues_its_mount(node: Node) -> None:
    need_command("etcd")
    store = node.mount.base / "store"
    store.mkdir()
    options = ("--durable", str(store), "--cluster", "auto", "--listen", "127.0.0.1", "--port", "0")
    options += ("--state-dir", str(node.mount.base / "state"))
    node.start_plugin()
    node.start_daemon(*options)
    volume = node.publish("volume")
    (volume / "model").write_text("weights")
    node.daemon.terminate()
    assert node.daemon.wait(DEADLINE_S) == 0
    node.start_daemon(*options)
    assert (volume / "model").read_text() == "weights"


@pytest.mark.long
@pytest.mark.mount
def test_a_volume_outlives_the_cluster_of_its_daemon(node: Node) -> None:
    need_command("etcd")
    store, other = node.mount.base / "store", Mount.prepare()
    store.mkdir()
    options = ("--durable", str(store), "--cluster", "auto", "--listen", "127.0.0.1", "--port", "0")
    own = (*options, "--state-dir", str(node.mount.base / "state"))
    node.start_plugin()
    node.start_daemon(*own)
    volume = node.publish("volume", directory="run")
    (volume / "model").write_text("old")
    node.daemon.terminate()
    assert node.daemon.wait(DEADLINE_S) == 0
    try:
        options += ("--state-dir", str(other.base / "run.state"), "--metrics", "", "--node", "b")
        other.cli("mount", str(other.path), "--name", other.name, "--take-over", *options)
        (other.path / "team/run/model").write_text("new")
        node.start_daemon(*own)
        assert (volume / "model").read_text() == "new"
    finally:
        other.abort()
        other.close()


@pytest.mark.mount
def test_a_mount_whose_files_were_set_aside_ends(node: Node) -> None:
    """The next daemon must not wait for the old mount."""
    node.start_plugin()
    node.start_daemon()
    volume = node.publish("volume")
    node.daemon.kill()
    node.daemon.wait(DEADLINE_S)
    rename_aside(RunDir(node.mount.name, node.mount.run_dir))
    node.start_daemon()
    assert mounts.is_dead(str(volume))
    (node.publish("new") / "model").write_text("weights")


@pytest.mark.long
@pytest.mark.mount
def test_volumes_wait_and_are_limited(node: Node) -> None:
    node.start_plugin()
    name = field(1, "csi.ckptfs.io")
    assert node.call("Identity/GetPluginInfo") == ("OK", (name + field(2, VERSION)).hex())
    assert node.call("Node/NodeGetInfo") == ("OK", field(1, "node-1").hex())
    info = field(1, "CSIPlugin") + field(2, "csi.ckptfs.io") + field(3, str(node.socket))
    assert node.call("pluginregistration.Registration/GetInfo") == (
        "OK",
        (info + field(4, "1.0.0")).hex(),
    )
    assert node.socket.stat().st_mode & 0o077 == 0

    wait_until(
        lambda: "not mounted" in node.try_publish("early", directory="a/b", timeout_s=2)[1],
        "the refusal",
    )
    assert not (node.mount.base / "early").exists()
    assert os.listdir(node.mount.path) == []
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(node.publish, "early", directory="a/b")
        node.start_daemon()
        early = waiting.result()
    (early / "model").write_text("weights")
    assert (node.mount.path / "team/a/b/model").read_text() == "weights"
    assert early.stat().st_mode & 0o7777 == 0o1777

    reader = node.publish("reader", directory="a/b", read_only=True)
    with pytest.raises(OSError, match="Read-only"):
        (reader / "model").unlink()
    assert (reader / "model").read_text() == "weights"
    node.publish("reader", directory="a/b", read_only=True)
    assert len(harness.mounts_under(reader)) == 1
    assert node.try_publish("reader", directory="a/b")[0] == "ALREADY_EXISTS"
    assert os.listdir(node.publish("claim", **{INLINE_KEY: "false"})) == ["team"]

    (early / "out").symlink_to(node.mount.base)
    for attributes in ({"directory": "a/b/out"}, {"directory": "../x"}, {"dir": "a"}):
        assert node.try_publish("bad", **attributes)[0] == "INVALID_ARGUMENT"
    assert not (node.mount.base / "bad").exists()

    # without volumes, the daemon stops as it does without a plugin
    for target in (early, reader, reader, node.mount.base / "claim"):
        node.unpublish(target)
        assert not target.exists()
    node.daemon.terminate()
    assert node.daemon.wait(DEADLINE_S) == 0
    assert mounts.mount_at(str(node.mount.path)) is None


@pytest.mark.long
@pytest.mark.mount
def test_open_files_fail_until_a_suitable_daemon_starts(node: Node) -> None:
    node.mount.env["CKPTFS_STOP_GRACE_S"] = "2"
    node.start_plugin("--give-up", "2s")
    node.start_daemon()
    volume = node.publish("volume")
    (volume / "model").write_text("weights")
    file = open(volume / "model", "ab")  # noqa: SIM115
    node.daemon.kill()
    node.daemon.wait(DEADLINE_S)
    lookup = node.spawn("test", "-f", volume / "model")
    with pytest.raises(OSError) as caught:
        file.close()
    assert caught.value.errno == errno.EIO

    formats = node.mount.run_dir / node.mount.name / "index/formats.json"
    recorded = formats.read_text()
    formats.write_text(json.dumps({"shared state": 99}))
    assert node.spawn_daemon().wait(DEADLINE_S) == 1
    assert node.logged("cannot continue: the mount uses shared state format 99")
    formats.write_text(recorded)
    node.start_daemon("--read-only")
    assert lookup.wait(DEADLINE_S) == 0
    assert node.logged("the change of read_only waits for a new mount")
    assert (volume / "model").read_text() == "weights"
    (volume / "new").write_text("x")

    # the node leaves: no plugin returns
    node.plugin.terminate()
    assert node.plugin.wait(DEADLINE_S) == 0
    node.daemon.terminate()
    assert node.daemon.wait(DEADLINE_S) == 0
    assert mounts.mount_at(str(node.mount.path)) is None
    assert mounts.is_dead(str(volume))
    node.start_plugin()
    node.start_daemon()
    assert (node.publish("volume") / "new").read_text() == "x"


@pytest.mark.mount
def test_a_waiting_call_can_be_killed(node: Node) -> None:
    node.start_plugin()
    node.start_daemon()
    volume = node.publish("volume")
    node.daemon.terminate()
    assert node.daemon.wait(DEADLINE_S) == 0
    waiter = node.spawn("mkdir", volume / "x")
    status = Path(f"/proc/{waiter.pid}/stat")
    wait_until(lambda: "(mkdir) S" in status.read_text(), "the call to wait")
    waiter.kill()
    assert waiter.wait(DEADLINE_S) == -signal.SIGKILL
    node.unpublish(volume)
    wait_until(lambda: mounts.is_dead(str(node.mount.path)), "the plugin to close the device")


@pytest.mark.mount
def test_commands_in_a_pod_see_only_its_volumes(node: Node) -> None:
    store = node.mount.base / "store"
    store.mkdir()
    node.start_plugin()
    node.start_daemon("--durable", str(store))
    volume = node.publish("volume", directory="run")
    commands = node.publish("commands", commands="true")
    (node.mount.path / "other").mkdir()
    (volume / "private").mkdir(mode=0o700)
    for step in (1, 2):
        (volume / f"step_{step}.json").write_text("{}")

    def output(*arguments: str | Path) -> str:
        done = node.in_pod(commands, *CKPTFS, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    (volume / "step_3").mkdir()
    (volume / "step_3/model.bin").write_bytes(b"weights")
    output("wait", volume / "step_3")
    assert (store / "team/run/step_3/model.bin").read_bytes() == b"weights"
    assert output("latest", "-q", volume) == f"{volume}/step_3\n"
    rows = json.loads(output("ls", "--json", volume))["entries"]
    assert len(rows) == 4
    assert json.loads(output("status", "--json", volume))["state"] == "mounted"
    shown = " ".join(output("status", volume).split())
    assert "the node's ckptfs pod" in shown and "restarts" not in shown
    assert "only ls, latest and wait" in node.in_pod(commands, *CKPTFS, "evict", volume).stderr

    def error_of(path: bytes, uid: int = 0) -> str:
        request = wire.encode_request(LsRequest(path)).decode()
        socket = commands / f"{node.mount.name}+commands"
        done = node.in_pod(commands, sys.executable, "-c", ASK, socket, str(uid), request)
        return json.loads(done.stdout).get("error", "")

    for path in (b"other", b"team", b"team/run/../../other", b"team/running"):
        assert "not in a volume of this pod" in error_of(path)
    assert error_of(b"team/run/private") == error_of(b"team/run", 1234) == ""
    assert error_of(b"team/run/private", 1234) == "permission denied: team/run/private"


def test_an_inline_volume_stays_in_its_namespace() -> None:
    chance, accepted = random.Random(1), 0
    for _ in range(2000):
        directory = "".join(chance.choices(["/", ".", "..", "a", "\0", " "], k=chance.randrange(7)))
        attributes = {INLINE_KEY: "true", NAMESPACE_KEY: "team", "directory": directory}
        try:
            path = "/".join(parse_volume(attributes, []).names)
        except InvalidVolume:
            continue
        accepted += 1
        assert f"{os.path.normpath(path)}/".startswith("team/")
        assert os.path.normpath(path) == path
    assert 500 < accepted < 2000
    with pytest.raises(InvalidVolume, match="podInfoOnMount"):
        parse_volume({"directory": "a"}, [])
