"""Installs the chart with only an image, a bucket and credentials, and takes a DCP job through the loss of all nodes.

Imitated: the nodes (their RAM, labels and taints), the slow bucket, and Karpenter, of which only the order of
pkg/controllers/node/termination is followed. No autoscaler runs.
"""

import json
import os
import re
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from mount.csi.kube_node import HOLDS, ZONE
from tests.deploy.kubernetes.driving import (
    HERE,
    IMAGE,
    LABEL,
    NEXT_IMAGE,
    REQUIRED,
    S3,
    TIMEOUT_S,
    Training,
    add_nodes,
    ckptfs_on,
    create,
    daemon_on,
    helm,
    inside,
    kill_container,
    kill_daemon,
    kubectl,
    pods,
    power_off,
    say,
    start_training,
    wait_for_image,
    wait_for_rollout,
)
from tests.deploy.pods import tolerates
from tests.support.harness import REPO_ROOT
from tests.support.waiting import wait_until

MOUNT = "/mnt/ckptfs/ckpt"
DISRUPTED = "karpenter.sh/disrupted"
SMALL = "ml.m5.xlarge"
UPLINK = "500kbit"  # from each node to the bucket. The job's last files then take about a minute.
SCRIPT = (HERE / "dcp_job.py").read_text()


def until(condition: Any, what: str) -> Any:
    return wait_until(condition, what, 2, limit_s=TIMEOUT_S)


def start_nodes(*numbers: int, more_labels: str = "") -> None:
    """Like an instance group, which gives each node its labels."""
    add_nodes(dict.fromkeys(numbers, f"--node-labels {LABEL},{ZONE}=zone-a{more_labels}"))


def torch_pod(mode: str, selector: dict[str, str]) -> dict[str, Any]:
    env = {"PYTHONPATH": "/packages", "MASTER_ADDR": "dcp-0.dcp.default.svc.cluster.local"}
    env |= {"MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": "eth0", "USER": "trainer"}
    return {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "subdomain": "dcp",
        "nodeSelector": selector,
        "securityContext": {"runAsUser": 1234},
        "containers": [
            {
                "name": "main",
                "image": IMAGE,
                "command": ["/opt/job-python/bin/python3", "-uc", SCRIPT, "/ckpt/dcp", mode],
                "env": [{"name": name, "value": value} for name, value in env.items()],
                # one rank for each node
                "resources": {"requests": {"memory": "50Gi"}},
                "volumeMounts": [
                    {"name": "ckpt", "mountPath": "/ckpt"},
                    {"name": "packages", "mountPath": "/packages"},
                ],
            }
        ],
        "volumes": [
            {"name": "ckpt", "persistentVolumeClaim": {"claimName": "checkpoints"}},
            {"name": "packages", "persistentVolumeClaim": {"claimName": "packages"}},
        ],
    }


def weights_in(output: str) -> str:
    (weights,) = set(re.findall(r"weights ([0-9a-f]{64})", output))
    return str(weights)


def run_control() -> str:
    """Returns the weights of the job in a plain directory, without faults."""
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor() as pool:

        def run(rank: int) -> str:
            env = f"JOB_COMPLETION_INDEX={rank}"
            env += " MASTER_ADDR=127.0.0.1 MASTER_PORT=29500 GLOO_SOCKET_IFNAME=lo"
            return inside("env", *env.split(), sys.executable, "-c", SCRIPT, directory, "control")

        return weights_in("".join(pool.map(run, (0, 1))))


def rank_that_prints(text: str, rank: int) -> dict[str, Any]:
    def find() -> dict[str, Any] | None:
        for pod in pods(f"-l job-name=dcp,batch.kubernetes.io/job-completion-index={rank}"):
            if re.search(text, kubectl(f"logs {pod['metadata']['name']}", check=False), re.DOTALL):
                return pod
        return None

    return dict(until(find, f"rank {rank} to print {text!r}"))


def holds_of(node: str) -> set[str]:
    return set(HOLDS) & set(
        json.loads(kubectl(f"get node {node} -ojson"))["metadata"]["annotations"]
    )


def is_in_bucket(key: str) -> bool:
    sign = ("--aws-sigv4", "aws:amz:us-east-1:s3", "-u", "test:test")
    url = f"{S3['AWS_ENDPOINT_URL']}/my-bucket/run/default/dcp/{key}"
    status = inside(
        "curl", "-sI", *sign, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", url
    ).split()[1]
    return {"200": True, "404": False}[status]


def install() -> None:
    """The daemon does not fit beside the pod on node-2, and must wait for its end."""
    start_nodes(1, 2)
    container = {"name": "main", "image": "localhost/pause:1"}
    container |= {"resources": {"requests": {"memory": "100Gi"}}}
    create("v1", "Pod", "large", {"nodeName": "node-2", "containers": [container]})
    kubectl(f"wait pod/large --for condition=Ready --timeout {TIMEOUT_S}s")
    helm("install --create-namespace", REQUIRED)
    until(lambda: "preemptionPolicy=Never" in kubectl("get events -n ckptfs"), "the scheduler")
    assert "deletionTimestamp" not in kubectl("get pod large -ojson")
    kubectl("delete pod large")
    wait_for_rollout()
    assert not kubectl("-n ckptfs get statefulsets,deployments,pvc -oname").split()
    assert "authority" not in kubectl("-n ckptfs get secrets")
    assert "zone-a" in ckptfs_on("node-1", f"nodes {MOUNT} --json")
    say("installed, and preempted no pod")


def check_rights() -> None:
    """The account of node-1's daemon may hold that node, and change nothing else."""
    pod = daemon_on("node-1")["metadata"]["name"]
    token = kubectl(
        f"-n ckptfs create token ckptfs --bound-object-kind Pod --bound-object-name {pod}"
    )
    authority = f"{os.environ['KUBE_STATE']}/pki/ca.pem"
    login = f"--kubeconfig /dev/null -s https://10.77.0.1 --certificate-authority {authority} --token {token}"
    for words, answer in (
        (f"annotate node node-1 --overwrite {HOLDS[0]}=true", "annotated"),
        (f"annotate node node-2 --overwrite {HOLDS[0]}=false", "only the node of its pod"),
        ("annotate node node-1 other=true", "only the annotations"),
        ("label node node-1 other=true", "only the annotations"),
        ("cordon node-1", "only the annotations"),
    ):
        output = kubectl(f"{login} {words} --dry-run=server", check=False)
        assert answer in output, output


def upgrade_under_a_job() -> None:
    """Also adds a group of small nodes."""
    start_training()
    job = Training("node-1")
    job.continues("started")
    helm("upgrade --reuse-values", {"image": NEXT_IMAGE, "groupMemory": {SMALL: "2Gi"}})
    wait_for_image(NEXT_IMAGE)
    job.continues("upgraded daemons and plugins")
    kill_daemon(job)
    kubectl("delete job train --cascade=foreground")
    until(lambda: not holds_of("node-1") | holds_of("node-2"), "the release of both nodes")
    say("autoscalers may take the nodes after the uploads")


def start_job() -> None:
    kubectl(f"apply -f {REPO_ROOT}/examples/deploy/kubernetes/claim.yaml")
    claim = {"accessModes": ["ReadOnlyMany"], "storageClassName": ""}
    size = {"storage": "1Gi"}
    create(
        "v1",
        "PersistentVolume",
        "packages",
        claim | {"capacity": size, "hostPath": {"path": "/packages"}},
    )
    create("v1", "PersistentVolumeClaim", "packages", claim | {"resources": {"requests": size}})
    template = {"spec": torch_pod("faults", {"ckptfs.io/node": "true"})}
    job = {
        "completionMode": "Indexed",
        "completions": 2,
        "parallelism": 2,
        "backoffLimitPerIndex": 8,
    }
    create("batch/v1", "Job", "dcp", job | {"template": template})


def replace_node() -> list[str]:
    """Cuts the power of the node of rank 0. Returns the nodes afterwards."""
    lost, other = (rank_that_prints("resumed 2.*saved 4", rank) for rank in (0, 1))
    survivor = other["spec"]["nodeName"]
    say("resumed from step 2")
    ckptfs_on(survivor, f"wait --until replicated {MOUNT}/default/dcp/step_4")
    power_off(lost["spec"]["nodeName"])
    kill_container(other, "main")  # as an operator would: gloo waits for half an hour
    start_nodes(3)
    for node in (survivor, "node-3"):
        for words in (
            "qdisc add dev eth0 root handle 1: htb",
            f"class add dev eth0 parent 1: classid 1:1 htb rate {UPLINK}",
            "filter add dev eth0 parent 1: protocol ip u32 match ip dport 7480 0xffff flowid 1:1",
        ):
            inside(node, "tc", *words.split())
    say(f"replaced {lost['spec']['nodeName']}, and slowed the bucket")
    return [survivor, "node-3"]


def pods_to_drain(node: str) -> list[dict[str, Any]]:
    """Returns the pods that Karpenter evicts next, and waits for (IsWaitingEviction, groupPodsByPriority)."""

    def is_awaited(pod: dict[str, Any]) -> bool:
        is_ignored = tolerates(pod["spec"], DISRUPTED, "NoSchedule")
        return not is_ignored and pod["status"]["phase"] not in ("Succeeded", "Failed")

    def turn(pod: dict[str, Any]) -> tuple[bool, bool]:
        owners = [owner["kind"] for owner in pod["metadata"].get("ownerReferences", ())]
        return pod["spec"].get("priorityClassName", "").startswith("system-"), "DaemonSet" in owners

    awaited = list(filter(is_awaited, pods(f"-A --field-selector spec.nodeName={node}")))
    return [pod for pod in awaited if turn(pod) == min(map(turn, awaited))]


def remove_like_karpenter(node: str) -> None:
    """Ignores the node's annotation, as Karpenter does when a node expires or is deleted. The kubelet gets no time."""
    kubectl(f"taint node {node} {DISRUPTED}:NoSchedule")
    while awaited := pods_to_drain(node):
        for metadata in (pod["metadata"] for pod in awaited):
            if "deletionTimestamp" not in metadata:
                name = {"name": metadata["name"]}
                eviction = json.dumps(
                    {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": name}
                )
                url = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}/eviction"
                inside("kubectl", "create", "--raw", url, "-f-", text=eviction)
        time.sleep(1)
    power_off(node)


def remove_all(nodes: list[str]) -> None:
    until(lambda: all(holds_of(node) == set(HOLDS) for node in nodes), "the holds of all nodes")
    assert not is_in_bucket("final/.metadata"), "the bucket is too fast for this test"
    say("the bucket lacks the final model, and all nodes are held")
    with ThreadPoolExecutor() as pool:
        list(pool.map(remove_like_karpenter, nodes))
    assert not kubectl("get nodes -oname").split()
    say("removed all nodes")
    assert is_in_bucket("final/.metadata")


def load_on_new_nodes(control: str) -> None:
    start_nodes(4)
    start_nodes(5, more_labels=f",node.kubernetes.io/instance-type={SMALL}")
    for node in ("node-4", "node-5"):
        create("v1", "Pod", f"load-{node}", torch_pod("load", {"kubernetes.io/hostname": node}))
    for node, size_gib in (("node-4", 64), ("node-5", 1)):
        kubectl(
            f"wait pod/load-{node} --for jsonpath={{.status.phase}}=Succeeded --timeout {TIMEOUT_S}s"
        )
        assert weights_in(kubectl(f"logs load-{node}")) == control
        status = json.loads(ckptfs_on(node, f"status {MOUNT} --json"))
        assert status["arena"]["size_bytes"] == size_gib << 30
    say("new nodes of two sizes have loaded the final model")


def main() -> None:
    control = run_control()
    install()
    check_rights()
    upgrade_under_a_job()
    start_job()
    kill_container(rank_that_prints("inside a save", 1), "main")
    say("killed a pod inside the save of step 3")
    nodes = replace_node()
    kubectl(f"wait job/dcp --for condition=Complete --timeout {TIMEOUT_S}s")
    for rank in (0, 1):
        pod = rank_that_prints("resumed 4.*weights", rank)
        assert weights_in(kubectl(f"logs {pod['metadata']['name']}")) == control
    say("the Job has resumed from step 4, and has succeeded with the control's weights")
    remove_all(nodes)
    load_on_new_nodes(control)
