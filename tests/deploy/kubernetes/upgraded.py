"""Installs release 0.8.0 with its three pods of etcd, upgrades it under a job, and destroys the job's node."""

import json
import re
import tempfile
from pathlib import Path

from tests.deploy.kubernetes import releases
from tests.deploy.kubernetes.driving import (
    IMAGE,
    LABEL,
    REQUIRED,
    TIMEOUT_S,
    Training,
    add_nodes,
    ckptfs_on,
    create,
    daemon_on,
    helm,
    inside,
    kill_daemon,
    kubectl,
    pod_spec,
    power_off,
    say,
    start_training,
    wait_for_image,
    wait_for_rollout,
)
from tests.support.waiting import wait_until

DISK = "/var/nvme/ckptfs"
VALUES = REQUIRED | {
    "image": "localhost/ckptfs:release",
    "memory": "2Gi",
    "disk": DISK,
    "diskSize": "2Gi",
    "config": '[[rules]]\npath = "scratch"\npersist = "never"\nreplicas = 0',
    "etcd": {"image": "localhost/etcd:1"},
    "hyperpod": {"enabled": True},
}


def install() -> Training:
    """Starts the job first: it has to wait for the mount."""
    add_nodes({1: f"--node-labels {LABEL}", 2: f"--node-labels {LABEL}", 3: ""})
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
    start_training()
    with tempfile.TemporaryDirectory() as directory:
        helm(
            "install --create-namespace",
            VALUES,
            releases.chart_of(releases.PREVIOUS, Path(directory)),
        )
    wait_for_rollout()
    say("installed release 0.8.0")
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


def upgrade(job: Training) -> None:
    helm("upgrade --reuse-values", {"image": IMAGE})
    wait_for_image(IMAGE)
    job.continues("upgraded daemons, plugins and etcd")
    assert "Preempted" not in kubectl("get events -A")


def outlast_lease(job: Training) -> None:
    """Keeps node-1 without a daemon until node-2 considers it dead, as a slow download of the image would."""
    image = f"{IMAGE}-late"
    kubectl(f"-n ckptfs set image pod/{daemon_on('node-1')['metadata']['name']} ckptfs={image}")
    wait_until(
        lambda: (
            "node-1"
            not in json.loads(ckptfs_on("node-2", "nodes /mnt/ckptfs/ckpt --json"))["nodes"]
        ),
        "the end of the lease",
        5,
        limit_s=TIMEOUT_S,
    )
    inside("node-1", "ctr", "-n", "k8s.io", "images", "tag", IMAGE, image)
    job.continues("no daemon for longer than the lease")


def destroy_node(job: Training) -> None:
    step = int(job.lines("saved")[-1][0])
    job.run("ckptfs", "wait", "--until", "replicated", f"/ckpt/step_{step}")
    power_off("node-1")
    job = Training("node-2")
    job.continues("destroyed node-1")
    ((resumed,),) = job.lines("resumed")
    assert int(resumed) >= step, f"resumed from step {resumed}, but {step} was replicated"
    say(f"resumed on node-2 from step {resumed}")


def main() -> None:
    job = install()
    for step in (
        fill_disk,
        upgrade,
        check_volumes,
        kill_daemon,
        read_disk,
        outlast_lease,
        destroy_node,
    ):
        step(job)
