"""Checks the rendered chart, and runs it: three etcd members, the daemon of one node, and replaced pods."""

import ast
import ctypes
import os
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mount.cli.cluster import make_authority
from mount.csi.kube_node import HOLDS, OWN_HOLDS
from tests.cluster.network.net import Net, why_not
from tests.deploy.api_server import ApiServer
from tests.deploy.pods import Pod, documents, tolerates
from tests.frameworks.lib import need_command
from tests.support.harness import REPO_ROOT, Mount
from tests.support.waiting import DEADLINE_S, wait_until

MANIFESTS = REPO_ROOT / "examples/deploy/kubernetes"
MS_BIND, MS_SHARED, MS_REC = 4096, 1 << 20, 16384
CONTAINER = "unshare -m --propagation unchanged -p --fork --kill-child --mount-proc".split()
# Replaces /etc/hosts in this mount namespace only, and unmounts its copies of other tests' mounts, which would keep
# those mounts busy.
WITH_HOSTS = """
mount --make-private / && mount --bind "$0" /etc/hosts || exit
findmnt -rn -t fuse.ckptfs -o TARGET,PROPAGATION | sed -n 's/ private$//p' | xargs -r umount -l
exec "$@"
"""


class Kubernetes:
    """A cluster with one ckptfs node, `n`, and three nodes for etcd."""

    def __init__(self, mount: Mount, net: Net) -> None:
        self.mount = mount
        self.net = net
        self.base = mount.base
        self.log = self.base / "log"
        self.started: list[subprocess.Popen[bytes]] = []
        shim = self.base / "bin/ckptfs"
        shim.parent.mkdir()
        shim.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m mount.cli.main "$@"\n')
        shim.chmod(0o755)
        (shim.parent / "certificates.py").symlink_to(MANIFESTS / "certificates.py")
        self.api = ApiServer(self._volume("api"))
        self.env = mount.env | self.api.env | {"PATH": f"{shim.parent}:{os.environ['PATH']}"}
        hosts = self.base / "hosts"
        lines = [f"{net.address[name]} etcd-{n}.etcd.ckptfs.svc\n" for n, name in enumerate("xyz")]
        hosts.write_text("127.0.0.1 localhost\n" + "".join(lines))
        self.with_hosts = ("sh", "-c", WITH_HOSTS, str(hosts))
        make_authority(self.base / "authority", 1)

    def _volume(self, name: str) -> Path:
        path = self.base / name
        path.mkdir(exist_ok=True)
        return path

    def start_signer(self) -> None:
        workload = documents(MANIFESTS / "with-etcd/certificates.yaml")["Deployment"]
        volumes = {
            "api": self.api.volume("signer", "signer-0", "node-0"),
            "authority": self.base / "authority",
            "tmp": self._volume("tmp"),
        }
        self.started.append(Pod(workload, volumes, {}, {}, self.env, ()).start(self.log))

    def request_certificate(self, account: str) -> subprocess.CompletedProcess[str]:
        """Requests a certificate like a pod of the service account *account*."""
        return subprocess.run(
            ["certificates.py", "request", self.api.volume(account, "p", "m"), self._volume("t")],
            env=self.env,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )

    def start_etcd(self) -> None:
        workload = documents(MANIFESTS / "with-etcd/etcd.yaml")["StatefulSet"]
        for number, name in enumerate("xyz"):
            volumes = {
                "api": self.api.volume("etcd", f"etcd-{number}", f"node-{name}"),
                "tls": self._volume(f"tls-{name}"),
                "data": self._volume(f"data-{name}"),
            }
            facts = {"metadata.name": f"etcd-{number}"}
            prefix = (*self.net.prefix(name), "unshare", "-m", *self.with_hosts)
            pod = Pod(workload, volumes, {}, facts, self.env, prefix)
            pod.prepare()
            self.started.append(pod.start(self.log))

    def is_healthy(self, name: str) -> bool:
        try:
            url = f"http://{self.net.address[name]}:2381/health"
            with urllib.request.urlopen(url, timeout=2) as answer:
                return b'"true"' in answer.read()
        except OSError:
            return False

    def node(self) -> Pod:
        """Returns the daemon's pod, ready to start."""
        objects = documents(MANIFESTS / "with-etcd/ckptfs.yaml")
        (self.base / "tier").mkdir(exist_ok=True)
        config = self._volume("config") / "ckptfs.toml"
        volumes = {
            "api": self.api.volume("ckptfs", "ckptfs-abcde", "node-1.example.org"),
            "tls": self._volume("tls-n"),
            "config": config.parent,
            "mnt": self.mount.path,
            "run": self.mount.run_dir,
            "facts": self._volume("facts"),
            "fuse": Path("/dev/fuse"),
        }
        names = {"s3://my-bucket/run-7": f"file://{self.base}/tier"}
        facts = {
            "spec.nodeName": "node-1.example.org",
            "status.hostIP": self.net.address["n"],
            "requests.memory": str(1024 + 256),
        }
        prefix = (*self.net.prefix("n"), *CONTAINER, *self.with_hosts)
        pod = Pod(objects["DaemonSet"], volumes, names, facts, self.env, prefix)
        container = pod.spec["containers"][0]
        (text,) = pod.command(container, [objects["ConfigMap"]["data"]["ckptfs.toml"]])
        config.write_text(text)
        return pod

    def run(self, pod: Pod) -> int:
        """Starts the daemon's pod and waits until it is ready. Returns the process that has PID 1 in the pod."""
        pod.prepare()
        self.started.append(pod.start(self.log))
        wait_until(lambda: pod.probe("startupProbe"), "the pod to be ready")
        children = Path(f"/proc/{self.started[-1].pid}/task/{self.started[-1].pid}/children")
        (first,) = children.read_text().split()
        return int(first)

    def close(self) -> None:
        for process in self.started:
            process.kill()
            process.wait(DEADLINE_S)
        self.api.close()
        subprocess.run(["umount", "-l", self.mount.path / "ckpt"], capture_output=True, check=False)
        subprocess.run(["chattr", "-i", self.mount.path / "ckpt"], check=False)


@pytest.fixture
def kubernetes(_nothing_left: None) -> Iterator[Kubernetes]:
    """Pods see the node's directories as with mountPropagation Bidirectional."""
    reason = why_not()
    if reason is not None:
        pytest.skip(reason)
    for command in ("unshare", "etcd", "chattr"):
        need_command(command)
    mount = Mount.prepare()
    mount.run_dir.mkdir()
    mount.name = "ckpt"  # as in the manifest
    libc = ctypes.CDLL(None, use_errno=True)
    base = os.fsencode(mount.base)
    assert libc.mount(base, base, None, MS_BIND | MS_REC, None) == 0
    assert libc.mount(None, base, None, MS_SHARED, None) == 0
    net = Net("xyzn")
    cluster = Kubernetes(mount, net)
    try:
        yield cluster
        print(cluster.log.read_text()[-10_000:])
    finally:
        cluster.close()
        net.close()
        mount.close()
        while libc.umount2(base, 2) == 0:
            pass


@pytest.mark.long
@pytest.mark.mount
@pytest.mark.services
def test_a_replacement_pod_finds_the_arena(kubernetes: Kubernetes) -> None:
    kubernetes.start_signer()
    refused = kubernetes.request_certificate("default")
    assert refused.returncode == 1
    assert "denied: 'system:serviceaccount:ckptfs:default' is neither" in refused.stderr
    kubernetes.start_etcd()
    for name in "xyz":
        wait_until(lambda name=name: kubernetes.is_healthy(name), f"etcd {name}")  # type: ignore[misc]
    pod = kubernetes.node()
    assert not pod.probe("readinessProbe")  # a plain directory on the node's disk is not a mount
    supervisor = kubernetes.run(pod)
    files = kubernetes.mount.path / "ckpt"
    (files / "f").write_bytes(b"f" * 5_000_000)
    assert sorted(os.listdir(kubernetes.base / "tls-n")) == ["ca.pem", "node.key", "node.pem"]
    assert kubernetes.mount.status()["arena"]["size_bytes"] == 256 << 20

    # commands on the node find the pod's processes in spite of the other PID namespace
    assert kubernetes.mount.state()["supervisor_pid"] == 1
    kubernetes.mount.cli("restart", str(files))

    os.kill(supervisor, signal.SIGKILL)
    kubernetes.started[-1].wait(DEADLINE_S)
    with pytest.raises(OSError, match=r"connect|abort"):
        (files / "f").read_bytes()
    supervisor = kubernetes.run(pod)  # the next pod
    assert (files / "f").read_bytes() == b"f" * 5_000_000

    os.kill(supervisor, signal.SIGTERM)
    assert kubernetes.started[-1].wait(DEADLINE_S) == 0
    assert not os.path.ismount(files)
    # a job that continues to write does not write to the node's disk
    with pytest.raises(PermissionError):
        (files / "g").write_text("g")
    assert (kubernetes.base / "tier/f").stat().st_size == 5_000_000


def pod_of(name: str) -> dict[str, Any]:
    objects = documents(MANIFESTS / name)
    (kind,) = {"DaemonSet", "Deployment", "StatefulSet"} & objects.keys()
    return dict(objects[kind]["spec"]["template"]["spec"])


def test_no_pod_of_the_chart_preempts() -> None:
    priority = documents(MANIFESTS / "ckptfs.yaml")["PriorityClass"]
    assert priority["preemptionPolicy"] == "Never"
    with_etcd = (f"with-etcd/{name}.yaml" for name in ("ckptfs", "etcd", "certificates"))
    for name in ("ckptfs.yaml", "csi.yaml", *with_etcd):
        assert pod_of(name)["priorityClassName"] == priority["metadata"]["name"], name


@pytest.mark.parametrize("name", ["ckptfs.yaml", "csi.yaml", "hyperpod.yaml"])
def test_karpenter_awaits_the_pods_of_a_new_installation(name: str) -> None:
    assert not tolerates(pod_of(name), "karpenter.sh/disrupted", "NoSchedule")
    # They start on a new node before the job, and stay on a node in trouble.
    assert tolerates(pod_of(name), "node.kubernetes.io/not-ready", "NoSchedule")
    assert tolerates(pod_of(name), "nvidia.com/gpu", "NoSchedule")
    assert tolerates(pod_of(name), "example.org/any", "NoExecute")


def test_an_upgraded_daemon_fits_where_that_of_0_8_0_ran() -> None:
    pod = pod_of("with-etcd/ckptfs.yaml")
    assert tolerates(pod, "example.org/any", "NoSchedule")
    requests = [
        container["resources"] for container in pod["containers"] if "resources" in container
    ]
    assert requests == [{"requests": {"cpu": "500m", "memory": "65Gi"}}]


def test_the_policy_permits_the_annotations_of_a_hold() -> None:
    policy = documents(MANIFESTS / "rights.yaml")["ValidatingAdmissionPolicy"]
    variables = {
        variable["name"]: variable["expression"] for variable in policy["spec"]["variables"]
    }
    assert set(ast.literal_eval(variables["holds"])) == {*HOLDS, OWN_HOLDS}


@pytest.mark.parametrize(
    ("zone", "env", "domain"),
    [("a", {}, "within=a"), ("", {}, "unset"), ("a", {"CKPTFS_DOMAIN": "rack=1"}, "rack=1")],
)
def test_replicas_stay_in_the_zone_of_the_node(
    zone: str, env: dict[str, str], domain: str, tmp_path: Path
) -> None:
    (tmp_path / "zone").write_text(f"{zone}\n")
    (tmp_path / "ckptfs").write_text('#!/bin/sh\necho "${CKPTFS_DOMAIN-unset}"')
    (tmp_path / "ckptfs").chmod(0o755)
    script = pod_of("ckptfs.yaml")["containers"][0]["command"][-1].replace("/facts", str(tmp_path))
    env = env | {"PATH": f"{tmp_path}:{os.defpath}", "REQUESTED_MIB": "2048"}
    assert subprocess.check_output(["sh", "-c", script], env=env, text=True) == f"{domain}\n"
