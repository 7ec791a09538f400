"""The servers of a race, and its nodes. All of them are on loopback, and share the CPUs of this machine."""

import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys

import click

from mount.cli.cluster import make_authority, make_node
from tests.deploy.platforms.slurm import USER, add_user
from tests.support import harness
from tests.support.services.etcd import EtcdCluster
from tests.support.services.rgw import Rgw
from tests.support.waiting import DEADLINE_S, wait_until

NODES = "abcde"
AS_USER = "setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"


def wait_for_port(port):
    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(listens, f"a server on port {port}")


class Machine:
    """One simulated machine: a mountpoint, a cache in RAM, and the processes that die with it."""

    _numbers = itertools.count(1)

    def __init__(self):
        self.base = harness.session_base() / f"machine{next(self._numbers)}"
        self.path, self.cache = self.base / "mnt", self.base / "cache"
        self.path.mkdir(parents=True)
        harness.mount_tmpfs(self.cache, "size=8g,huge=within_size")
        self._mark = f"{self.base}/run"  # in the environment of its processes
        self._processes = []
        self.trainer = None  # the command of its `ckptfs run`

    def start(self, *command, env=None, **streams):
        env = os.environ | {"CKPTFS_RUN_DIR": self._mark, "HOME": str(self.base)} | (env or {})
        with open(self.base / "log", "ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log} | streams
            process = subprocess.Popen(
                list(map(str, command)), env=env, cwd=harness.REPO_ROOT, **streams
            )
        self._processes.append(process)
        return process

    def run(self, *command, env=None):
        assert self.start(*command, env=env).wait(DEADLINE_S) == 0, self.log()

    def mount(self, *command, env=None):
        """Starts a filesystem that stays in the foreground, and returns when it is mounted."""
        process = self.start(*command, env=env)
        wait_until(
            lambda: process.poll() is not None or harness.mounts_under(self.path),
             "a mount", interval_s=0.01,
        )  # fmt: skip
        assert process.poll() is None, self.log()

    def log(self):
        return (self.base / "log").read_text(errors="replace")[-2000:]

    def pids(self):
        # Redis overwrites its environment
        started = (process.pid for process in self._processes if process.poll() is None)
        return {*started, *harness.pids_carrying(self._mark)}

    def signal(self, number):
        """Stops all processes first, so that none replaces another."""
        for each, pid in itertools.product((signal.SIGSTOP, number), self.pids()):
            harness.kill_pid(pid, each)

    def close(self):
        self.signal(signal.SIGKILL)
        for process in self._processes:
            process.wait(DEADLINE_S)
        for point, _ in reversed(harness.mounts_under(self.base)):
            harness.detach(point)


def admit_user():
    """Gives this thread and its children a mount namespace in which USER exists, and may open /dev/fuse."""
    if subprocess.call([*AS_USER, "env", sys.executable, "-c", f"open({__file__!r})"]):
        raise click.ClickException(
            f"other users cannot run {sys.executable} in {harness.REPO_ROOT}; use a checkout that "
            "all can read, and create its .venv-test with such a Python (CKPTFS_TEST_PYTHON)"
        )
    os.unshare(os.CLONE_NEWNS)
    base = harness.session_base() / "user"
    script = """mount --make-rprivate /; mkdir "$1"; mount -t tmpfs -o mode=755 tmpfs "$1"
        mknod -m 666 "$1/fuse" c 10 229; mount --bind "$1/fuse" /dev/fuse"""
    subprocess.run(["sh", "-ec", script, "-", base], check=True)
    add_user(base, base)


def enter_own_network():
    """Gives this thread and its children a loopback device that no other program uses."""
    os.unshare(os.CLONE_NEWNET)
    subprocess.run("ip link set lo up".split(), check=True)


def limit_ports(ports, mb_s):
    """Limits all traffic of these ports together."""
    rules = f"""
        qdisc add dev lo root handle 1: htb
        class add dev lo parent 1: classid 1:1 htb rate {8 * mb_s}mbit burst 1m cburst 1m quantum 65536
    """
    for port in ports:
        rules += f"""
        filter add dev lo parent 1: protocol ip u32 match ip sport {port} 0xffff flowid 1:1
        filter add dev lo parent 1: protocol ip u32 match ip dport {port} 0xffff flowid 1:1
    """
    subprocess.run(["tc", "-batch", "-"], input=rules, text=True, check=True)


class Lab:
    """Ceph and etcd, both behind TLS. *store_mb_s* limits all traffic of the store together. *stack* ends them."""

    def __init__(self, stack, store_mb_s=0):
        if store_mb_s:
            enter_own_network()
        base = harness.session_base()
        self.certificates = base / "certificates"
        make_authority(self.certificates, 1)
        for name in NODES:
            make_node(self.certificates, name, 1)
        server = make_node(self.certificates, "127.0.0.1", 1)
        self.authority = base / "ca.pem"  # for all users
        self.authority.write_bytes((server / "ca.pem").read_bytes())
        harness.mount_tmpfs(base / "etcd")
        etcd = EtcdCluster(base / "etcd", certificates=server)
        self.etcd = stack.enter_context(contextlib.closing(etcd))
        self.rgw = stack.enter_context(contextlib.closing(Rgw.start(base / "rgw", server)))
        if store_mb_s:
            limit_ports([self.rgw.tls_port], store_mb_s)
        self.endpoint = f"https://127.0.0.1:{self.rgw.tls_port}"
        trust = dict.fromkeys(("SSL_CERT_FILE", "CURL_CA_BUNDLE"), str(self.authority))
        self.env = self.rgw.credentials_env() | trust | {"AWS_CA_BUNDLE": "", "no_proxy": "*"}

    def sizes(self, bucket, prefix=""):
        """Returns the sizes of the objects below a prefix, by key."""
        paginator = self.rgw.owner.get_paginator("list_objects_v2")
        pages = paginator.paginate(Bucket=bucket, Prefix=prefix)
        return {each["Key"]: each["Size"] for page in pages for each in page.get("Contents", ())}

    def free(self, bucket):
        """Deletes the large objects of a bucket, because Ceph has them in RAM."""
        for key, size in self.sizes(bucket).items():
            if size >= 1 << 20:
                self.rgw.owner.delete_object(Bucket=bucket, Key=key)
