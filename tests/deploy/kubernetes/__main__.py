"""Installs the chart on a real Kubernetes, runs a job, upgrades under it, destroys its node, and sees it resume.

    ./tests/run.sh --kubernetes

Needs root, cgroup v1 and micromamba. The scripts in this directory start three nodes with real kubelets, in namespaces
without a route out. KUBE_CACHE keeps programs and images between runs (default: ~/.cache/ckptfs-kubernetes).
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

from examples.deploy import make_manifests
from tests.deploy.kubernetes import releases, values
from tests.support.harness import REPO_ROOT
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
IMAGE, NEXT_IMAGE = "localhost/ckptfs:1", "localhost/ckptfs:2"
TIMEOUT_S = 600
DISK = "/var/nvme/ckptfs"
S3 = {
    "AWS_ENDPOINT_URL": "http://10.77.0.1:7480",
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
}
VALUES = {
    "image": IMAGE,
    "bucket": "s3://my-bucket/run",
    "memory": "2Gi",
    "disk": DISK,
    "diskSize": "2Gi",
    "config": '[[rules]]\npath = "scratch"\npersist = "never"\nreplicas = 0',
    "env": [{"name": name, "value": value} for name, value in S3.items()],
    "etcd": {"image": "localhost/etcd:1"},
    "hyperpod": {"enabled": True},
}
BEGAN_S = time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN_S:4.0f} s  {text}", flush=True)


def inside(*command: str | Path, text: str = "", check: bool = True) -> str:
    """Runs a command in the cluster's namespaces, with *text* as its input. Returns its output and its errors."""
    done = subprocess.run(
        [HERE / "in.sh", *command],
        input=text,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=TIMEOUT_S + 60,
    )
    assert not (check and done.returncode), f"{command}: {done.stdout}"
    return done.stdout


def kubectl(words: str, *more: str, check: bool = True) -> str:
    return inside("kubectl", *words.split(), *more, check=check)


def create(api: str, kind: str, name: str, spec: dict[str, Any]) -> None:
    manifest = {"apiVersion": api, "kind": kind, "metadata": {"name": name}, "spec": spec}
    inside("kubectl", "apply", "-f-", text=json.dumps(manifest))


def pods(selection: str) -> list[dict[str, Any]]:
    return list(json.loads(kubectl(f"get pods -ojson {selection}"))["items"])


def helm(verb: str, **changes: str) -> None:
    where = ("ckptfs", make_manifests.CHART, "--namespace", "ckptfs", "--values=-")
    inside("helm", *verb.split(), *where, text=json.dumps(VALUES | changes))


def wait_for_rollout() -> None:
    for workload in ("statefulset/etcd", "daemonset/ckptfs", "daemonset/ckptfs-csi"):
        kubectl(f"-n ckptfs rollout status {workload} --timeout {TIMEOUT_S}s")


def volume(name: str, *, read_only: bool = False, **attributes: str) -> dict[str, Any]:
    csi = {"driver": "csi.ckptfs.io", "readOnly": read_only, "volumeAttributes": attributes}
    return {"name": name, "csi": csi}


def pod_spec(command: list[str], *, read_only: bool = False) -> dict[str, Any]:
    """Returns a pod without privileges that prefers node-1."""
    first = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-1"]}
    preferred = [{"weight": 100, "preference": {"matchExpressions": [first]}}]
    container = {
        "name": "main",
        "image": IMAGE,
        "command": command,
        "resources": {"limits": {"memory": "200Mi"}},
        "volumeMounts": [
            {"name": "ckpt", "mountPath": "/ckpt"},
            {"name": "ckpt", "mountPath": "/logs", "subPath": "logs"},
            {"name": "commands", "mountPath": "/run/ckptfs"},
        ],
    }
    return {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "nodeSelector": {"ckptfs.io/node": "true"},
        "affinity": {
            "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}
        },
        "securityContext": {"runAsUser": 1234},
        "containers": [container],
        "volumes": [
            volume("ckpt", directory="run-7", read_only=read_only),
            volume("commands", commands="true", read_only=not read_only),  # both forms work
        ],
    }


class Training:
    """The pod of the job on a node."""

    def __init__(self, node: str) -> None:
        selection = f"-l job-name=train --field-selector spec.nodeName={node},status.phase!=Pending"
        (pod,) = wait_until(lambda: pods(selection), f"the job on {node}", 2, limit_s=TIMEOUT_S)
        self.name = pod["metadata"]["name"]

    def lines(self, word: str) -> list[list[str]]:
        log = kubectl(f"logs {self.name}")
        assert "Traceback" not in log, log
        return [line.split()[1:] for line in log.splitlines() if line.startswith(word)]

    def continues(self, after: str) -> int:
        """Waits for two more checkpoints. Returns the last step."""
        count = len(self.lines("saved"))
        wait_until(lambda: len(self.lines("saved")) >= count + 2, "two steps", 2, limit_s=TIMEOUT_S)
        saves = self.lines("saved")
        slowest_s = max(float(seconds) for _, seconds in saves)
        say(f"{after}: {len(saves)} saves without an error, the slowest in {slowest_s} s")
        return int(saves[-1][0])

    def run(self, *command: str) -> str:
        return kubectl(f"exec {self.name} --", *command)


def install() -> Training:
    """Starts the job first: it has to wait for the mount."""
    inside(HERE / "s3.sh")
    for number in (1, 2, 3):  # instead of a default StorageClass
        inside(f"node-{number}", "mkdir", "-p", "/var/etcd")
        on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [f"node-{number}"]}
        disk = {
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": "/var/etcd"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        }
        create("v1", "PersistentVolume", f"etcd-{number}", disk)
    kubectl("label node node-1 node-2 ckptfs.io/node=true")
    kubectl("label namespace default pod-security.kubernetes.io/enforce=baseline")
    train = pod_spec(["python", "-uc", (HERE / "train.py").read_text()])
    create("batch/v1", "Job", "train", {"template": {"spec": train}})
    helm("install --create-namespace")
    wait_for_rollout()
    say("installed")
    job = Training("node-1")
    job.continues("started before the mount")
    return job


def check_volumes(job: Training) -> None:
    assert "step_1/" in job.run("ckptfs", "ls", "/ckpt")
    job.run("ckptfs", "wait", "/ckpt/step_1")
    # twice the memory limit of the pod
    job.run("sh", "-c", "dd if=/dev/zero of=/ckpt/large.tmp bs=1M count=400 && rm /ckpt/large.tmp")
    remove = ["sh", "-c", "ls /ckpt; rm /ckpt/step_1/model.bin"]
    create("v1", "Pod", "reader", pod_spec(remove, read_only=True))
    kubectl(f"wait pod/reader --for jsonpath={{.status.phase}}=Failed --timeout {TIMEOUT_S}s")
    assert re.search(r"step_1\n.*Read-only file system", kubectl("logs reader"), re.DOTALL)
    kubectl(f"-n aws-hyperpod rollout status daemonset/hyperpod-gateway --timeout {TIMEOUT_S}s")
    job.continues("commands, a file above the memory limit, a read-only volume, the gateway")


def files_on_disk() -> list[str]:
    return inside("node-1", "find", DISK, "-ignore_readdir_race", "-size", "+500M").split()


def fill_disk(job: Training) -> None:
    """Writes a file that has no other copy. It takes more than half of the arena, so it moves to the disk."""
    job.run("sh", "-c", "mkdir /ckpt/scratch && yes | head -c 520M > /ckpt/scratch/large")
    arena = "find", "/run/ckptfs/ckpt/arena/data", "-type", "l"
    wait_until(lambda: files_on_disk() and inside("node-1", *arena), "a move", 2, limit_s=TIMEOUT_S)
    assert inside("node-1", "stat", "-c", "%a", DISK).strip() == "700"
    job.continues("moved a file to the disk")


def read_disk(job: Training) -> None:
    """The daemon's pod has been replaced since `fill_disk`."""
    assert files_on_disk()
    job.run("sh", "-c", "yes | head -c 520M | cmp - /ckpt/scratch/large && rm -r /ckpt/scratch")
    wait_until(lambda: not files_on_disk(), "its deletion", 2, limit_s=TIMEOUT_S)
    job.continues("read the file on the disk through another daemon")


def images_on_nodes() -> list[str]:
    on_node = pods("-n ckptfs -l app=ckptfs") + pods("-n ckptfs -l app=ckptfs-csi")
    return [pod["spec"]["containers"][0]["image"] for pod in on_node]


def upgrade(job: Training) -> None:
    helm("upgrade", image=NEXT_IMAGE)
    wait_for_rollout()
    wait_until(
        lambda: images_on_nodes() == [NEXT_IMAGE] * 4, "only upgraded pods", 2, limit_s=TIMEOUT_S
    )
    job.continues("upgraded daemons, plugins and etcd")


def kill_daemon(job: Training) -> None:
    (pod,) = pods("-n ckptfs -l app=ckptfs --field-selector spec.nodeName=node-1")
    container = pod["status"]["containerStatuses"][0]["containerID"].split("/")[-1]
    inside("node-1", "ctr", "-n", "k8s.io", "task", "kill", "--all", "-s", "KILL", container)
    job.continues("killed the daemon")


def outlast_lease(job: Training) -> None:
    """Keeps node-1 without a daemon until node-2 considers it dead, as a slow download of the image would."""
    image = f"{IMAGE}-late"
    (pod,) = pods("-n ckptfs -l app=ckptfs --field-selector spec.nodeName=node-1")
    (other,) = pods("-n ckptfs -l app=ckptfs --field-selector spec.nodeName=node-2")
    kubectl(f"-n ckptfs set image pod/{pod['metadata']['name']} ckptfs={image}")
    nodes = f"-n ckptfs exec {other['metadata']['name']} -c ckptfs -- ckptfs nodes /mnt/ckptfs/ckpt"
    wait_until(
        lambda: "node-1" not in json.loads(kubectl(nodes, "--json"))["nodes"],
        "the end of the lease",
        5,
        limit_s=TIMEOUT_S,
    )
    inside("node-1", "ctr", "-n", "k8s.io", "images", "tag", IMAGE, image)
    job.continues("no daemon for longer than the lease")


def destroy_node(job: Training) -> None:
    step = int(job.lines("saved")[-1][0])
    job.run("ckptfs", "wait", "--until", "replicated", f"/ckpt/step_{step}")
    first_pid = Path(os.environ["KUBE_STATE"], "node-1.pid").read_text().strip()
    inside("sh", "-c", f"kill -KILL {first_pid}")
    kubectl("delete node node-1")
    kubectl(f"delete pod {job.name} --force")  # Kubernetes would do it a minute later
    job = Training("node-2")
    job.continues("destroyed node-1")
    ((resumed,),) = job.lines("resumed")
    assert int(resumed) >= step, f"resumed from step {resumed}, but {step} was replicated"
    say(f"resumed on node-2 from step {resumed}")


def report() -> None:
    print(kubectl("get pods -A -owide", check=False))
    print(kubectl("get events -A --field-selector type=Warning", check=False)[-5000:])
    for selection in (
        "-n ckptfs -l app=ckptfs",
        "-n ckptfs -l app=ckptfs-csi",
        "-l job-name=train",
    ):
        print(kubectl(f"logs --prefix --tail 40 --ignore-errors {selection}", check=False))


def main() -> None:
    cache = os.environ.setdefault("KUBE_CACHE", str(Path.home() / ".cache/ckptfs-kubernetes"))
    os.environ.setdefault("KUBE_STATE", f"{tempfile.gettempdir()}/kube-{os.getpid()}")
    os.environ["PATH"] += f":{cache}/tools/bin"
    subprocess.run([HERE / "prepare.sh", REPO_ROOT], check=True)
    for name in make_manifests.NAMES:
        text = (make_manifests.HERE / "kubernetes" / name).read_text()
        assert text == make_manifests.text_of(name), "run examples/deploy/make_manifests.py"
    helms = [Path(cache, f"helm{major}/bin/helm") for major in (3, 4)]
    values.main(helms)
    releases.main(Path(cache, "tools/bin"), helms)
    try:
        subprocess.run([HERE / "up.sh"], check=True)
        try:
            job = install()
            steps = check_volumes, fill_disk, upgrade, kill_daemon, read_disk
            for step in (*steps, outlast_lease, destroy_node):
                step(job)
        except Exception:
            report()
            raise
    finally:
        subprocess.run([HERE / "down.sh"], check=True)
    say("passed")


if __name__ == "__main__":
    main()
