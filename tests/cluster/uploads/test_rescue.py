"""Nodes that stop without etcd bring their files to a real store: a directory, and a bucket of Ceph."""

import os
import random
import signal
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.safety_times import HEALING_S
from tests.cluster.replication.test_copies import wait_replicated
from tests.cluster.uploads.test_durable import leader_of, objects, wait_durable
from tests.replicator.writeback.test_killed import S3
from tests.support.disk import Disk
from tests.support.harness import pid_alive
from tests.support.waiting import DEADLINE_S, wait_until

MIB = 1 << 20
WRITER = (
    "import sys; f = open(sys.argv[1], 'wb', 0); print(flush=True); f.write(input().encode()); "
    "print(flush=True); f.close()"
)


class Directory:
    def __init__(self, request, nodes):
        self.disk = Disk(request.getfixturevalue("tmp_path"))
        self.go_offline, self.go_online = self.disk.go_offline, self.disk.go_online
        nodes.options = self.disk.option

    def files(self):
        return objects(self.disk.path)


class Bucket:
    def __init__(self, request, nodes):
        rgw, proxy, monkeypatch = map(request.getfixturevalue, ("rgw", "proxy", "monkeypatch"))
        bucket = S3(rgw)
        for name, value in bucket.environment.items():
            monkeypatch.setenv(name, value)
        nodes.settings = bucket.config.replace(rgw.endpoint_url, proxy.url)
        nodes.options = bucket.options
        self.go_offline, self.go_online, self.files = proxy.refuse, proxy.listen, bucket.objects


@pytest.fixture(params=[Directory, Bucket], ids=["directory", "ceph"])
def site(request, nodes_own_etcd):
    return request.param(request, nodes_own_etcd)


def split(files):
    """Returns the files at their own keys, and those in the one folder of unsaved files."""
    own = {key: data for key, data in files.items() if not key.startswith("unsaved-")}
    rest = [key.split("/", 1) for key in files.keys() - own.keys()]
    assert len({folder for folder, _ in rest}) <= 1
    return own, {key: files[f"{folder}/{key}"] for folder, key in rest}


def await_outage(mounts):
    for mount in mounts:
        wait_until(lambda m=mount: m.status()["cluster"]["etcd"] == "unreachable", "the outage")


def begin_to_write(path):
    """Starts a program that writes its next line of input into a file, and closes that."""
    command = [sys.executable, "-c", WRITER, path]
    writer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    writer.stdout.readline()
    return writer


@pytest.mark.long
def test_each_orderly_stop_rescues_the_files(nodes_own_etcd, site):
    mounts = {name: nodes_own_etcd.add(name) for name in "abcd"}
    a, b, c, d = mounts.values()
    (a.path / "run").mkdir()
    (a.path / "run/config.txt").write_bytes(b"lr=3")
    wait_durable(a)
    site.go_offline()
    (a.path / "run/step_2").mkdir()
    saved = {f"run/step_2/{name}.pt": random.Random(name).randbytes(20 * MIB) for name in mounts}
    for mount, (key, data) in zip(mounts.values(), saved.items(), strict=True):
        (mount.path / key).write_bytes(data)
        wait_replicated(mount.path / key, mount=mount)
    writers = {name: begin_to_write(mount.path / f"{name}.bin") for name, mount in mounts.items()}
    nodes_own_etcd.etcd.kill()
    await_outage(mounts.values())
    for name, writer in writers.items():
        with writer:
            os.write(writer.stdin.fileno(), name.encode() + b"\n")
            writer.stdout.readline()
            writer.kill()  # its close waits for etcd
    site.go_online()

    supervisors = [mount.supervisor_pid for mount in mounts.values()]
    with ThreadPoolExecutor() as pool:
        commands = [
            pool.submit(mount.cli, command, str(mount.path), check=False)
            for mount, command in ((a, "umount"), (b, "drain"))
        ]
        os.kill(c.supervisor_pid, signal.SIGTERM)
        subprocess.run(["umount", d.path], env=d.env, check=True, timeout=HEALING_S + DEADLINE_S)
        assert "d.bin.partial" in split(site.files())[1]
    for done, name in zip((command.result() for command in commands), "ab", strict=True):
        assert done.returncode == 6, done.stderr  # a file without its close is never safe
        assert "files were copied to" in done.stderr and f"{name}.bin" in done.stderr
    b.cli("umount", str(b.path), check=False)
    wait_until(lambda: not any(map(pid_alive, supervisors)), "the end of all mounts")

    own, rescued = split(site.files())
    assert own == {"run/config.txt": b"lr=3"}
    replicas = [rescued.pop(key) for key in list(rescued) if key.startswith("unnamed/")]
    assert set(replicas) <= set(saved.values())
    assert rescued == saved | {f"{name}.bin.partial": name.encode() for name in mounts}
    for mount, name in ((c, "c"), (d, "d")):
        assert "files were copied to" in mount.log(1 << 20)
        assert f"not on other nodes: {name}.bin" in mount.log(1 << 20)


@pytest.mark.parametrize("command", ["umount", pytest.param("drain", marks=pytest.mark.long)])
def test_survivor_rescues_its_replicas_and_can_be_erased(nodes_own_etcd, site, command):
    a, b = (nodes_own_etcd.add(name) for name in "ab")
    site.go_offline()
    (a.path / "private").mkdir(0o700)
    saved = {f"private/step_1/{name}.pt": random.Random(name).randbytes(20 * MIB) for name in "ab"}
    (a.path / "private/step_1").mkdir()
    for mount, (key, data) in zip((a, b), saved.items(), strict=True):
        (mount.path / key).write_bytes(data)
        wait_replicated(mount.path / key, mount=mount)
    dead, survivor = (a, b) if leader_of(a) == "a" else (b, a)
    nodes_own_etcd.etcd.kill()
    dead.kill_supervisor()
    path = str(survivor.path)

    refused = survivor.cli("umount", path, "--discard", "--drain-timeout", "8s", check=False)
    assert refused.returncode == 6 and "still mounted" in refused.stderr
    assert "were copied" not in refused.stderr

    site.go_online()
    done = survivor.cli(command, path)
    assert "files were copied to" in done.stderr
    survivor.cli("umount", survivor.name, "--discard")
    own, rescued = split(site.files())
    assert not own and sorted(rescued.values()) == sorted(saved.values())
    assert saved.keys() & rescued.keys()  # a replica may lack its name
    if isinstance(site, Directory):
        (folder,) = site.disk.path.glob("unsaved-*")
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700


def test_cut_off_node_leaves_a_living_cluster_alone(nodes_own_etcd, site):
    nodes, url = nodes_own_etcd, nodes_own_etcd.url
    living = nodes.add("a", "--replicas", "0")
    with nodes.etcd.proxy() as (host, port):
        nodes.url = f"etcd://{host}:{port}/{url.rpartition('/')[2]}"
        cut_off = nodes.add("b", "--replicas", "0")
        assert leader_of(living) == "a"
        site.go_offline()
        (cut_off.path / "run").mkdir()
        old = {"run/step_1.pt": b"1" * MIB, "run/last.pt": b"1" * MIB, "run/latest": b"step_1.pt"}
        for key, data in old.items():
            (cut_off.path / key).write_bytes(data)
        cut_off.cli("ls", str(cut_off.path / "run"))
    await_outage([cut_off])
    new = {"run/step_2.pt": b"2" * MIB, "run/last.pt": b"2" * MIB, "run/latest": b"step_2.pt"}
    for key, data in new.items():
        (living.path / key).write_bytes(data)
    (living.path / "run/step_1.pt").unlink()
    site.go_online()
    wait_until(lambda: site.files() == new, "the later save in the store")

    assert "files were copied to" in cut_off.cli("umount", str(cut_off.path)).stderr
    assert split(site.files()) == (new, old)
    (living.path / "run/step_3.pt").write_bytes(b"3" * MIB)
    wait_durable(living, living.path / "run")
    assert split(site.files()) == (new | {"run/step_3.pt": b"3" * MIB}, old)
