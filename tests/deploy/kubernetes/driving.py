"""Drives the cluster of up.sh: commands, the chart, nodes that come and go, and a job that saves all the time."""

import json
import os
import subprocess
import time
from pathlib import Path
from typing import Any

from examples.deploy.make_manifests import CHART
from tests.support.waiting import wait_until

HERE = Path(__file__).parent
IMAGE, NEXT_IMAGE = "localhost/ckptfs:1", "localhost/ckptfs:2"
TIMEOUT_S = 600
LABEL = "ckptfs.io/node=true"
S3 = {
    "AWS_ENDPOINT_URL": "http://10.77.0.1:7480",
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
}
REQUIRED = {
    "image": IMAGE,
    "bucket": "s3://my-bucket/run",
    "env": [{"name": name, "value": value} for name, value in S3.items()],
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


def helm(verb: str, values: dict[str, Any], chart: Path = CHART) -> None:
    where = ("ckptfs", chart, "--namespace", "ckptfs", "--values=-")
    inside("helm", *verb.split(), *where, text=json.dumps(values))


def wait_for_rollout() -> None:
    for workload in kubectl("-n ckptfs get statefulsets,daemonsets -oname").split():
        kubectl(f"-n ckptfs rollout status {workload} --timeout {TIMEOUT_S}s")


def add_nodes(options: dict[int, str]) -> None:
    """Starts new machines. *options*: those of the kubelet, by the number of the node."""
    lines = [f"{number} {words}\n" for number, words in options.items()]
    Path(os.environ["KUBE_STATE"], "new-nodes").write_text("".join(lines))
    for number in options:
        for state in ("create", "condition=Ready"):
            kubectl(f"wait node/node-{number} --for {state} --timeout {TIMEOUT_S}s")


def power_off(node: str) -> None:
    """Ends all processes of a node at once, and removes it from Kubernetes."""
    first_pid = Path(os.environ["KUBE_STATE"], f"{node}.pid").read_text().strip()
    inside("sh", "-c", f"ip link del {node} && kill -KILL {first_pid}")  # no connection is closed
    kubectl(f"delete node {node}")
    # Kubernetes would do it a minute later
    kubectl(f"delete pods -A --force --field-selector spec.nodeName={node}")


def daemon_on(node: str) -> dict[str, Any]:
    (pod,) = pods(f"-n ckptfs -l app=ckptfs --field-selector spec.nodeName={node}")
    return pod


def ckptfs_on(node: str, words: str) -> str:
    """Runs a command of ckptfs in the daemon's pod."""
    return kubectl(
        f"-n ckptfs exec {daemon_on(node)['metadata']['name']} -c ckptfs -- ckptfs {words}"
    )


def kill_container(pod: dict[str, Any], name: str) -> None:
    (status,) = (each for each in pod["status"]["containerStatuses"] if each["name"] == name)
    kill = "ctr -n k8s.io task kill --all -s KILL".split()
    inside(pod["spec"]["nodeName"], *kill, status["containerID"].split("/")[-1])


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


def start_training() -> None:
    train = pod_spec(["python", "-uc", (HERE / "train.py").read_text()])
    create("batch/v1", "Job", "train", {"template": {"spec": train}})


def wait_for_image(image: str) -> None:
    """Waits until all daemons and plugins have been replaced."""
    wait_for_rollout()

    def images() -> set[str]:
        on_nodes = pods("-n ckptfs -l app=ckptfs") + pods("-n ckptfs -l app=ckptfs-csi")
        return {pod["spec"]["containers"][0]["image"] for pod in on_nodes}

    wait_until(lambda: images() == {image}, "only upgraded pods", 2, limit_s=TIMEOUT_S)


def kill_daemon(job: Training) -> None:
    kill_container(daemon_on("node-1"), "ckptfs")
    job.continues("killed the daemon")
