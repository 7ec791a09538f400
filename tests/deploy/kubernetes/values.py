"""Renders the chart with right and wrong values. Needs no cluster.

python -m tests.deploy.kubernetes.values HELM...
"""

import json
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

import kubernetes_validate
import yaml

from examples.deploy.make_manifests import CHART
from mount.config.loader import load_with_overrides
from mount.config.settings import parse_size
from tests.deploy.kubernetes.releases import PREVIOUS, chart_of
from tests.support.waiting import PROGRAM_S

REQUIRED = {"bucket": "s3://bucket/run", "etcd": {"image": "etcd:1"}, "hyperpod": {"enabled": True}}
DISK = "/mnt/nvme/ckptfs"
REFUSED = [
    *(
        ({"disk": path}, "absolute path")
        for path in ("nvme", "/", "/a/../run", "/a b", '/a"', True)
    ),
    *(
        ({"disk": path}, "overlaps")
        for path in ("/mnt", "/mnt/ckptfs/d", "/run//ckptfs/", "/var/lib/kubelet/d", "/opt")
    ),
    ({"disk": DISK, "kubeletDir": "/mnt/nvme/"}, "overlaps /mnt/nvme,"),
    *(({"disk": DISK, "diskSize": size}, "write a size") for size in ("0%", "101%", "2X", 500)),
    ({"diskSize": "2Ti"}, "there is no disk"),
    ({"config": f'replicas = 2\ndisk = "{DISK}"'}, "use the values disk and diskSize"),
]


def template(
    helm: Path, values: dict[str, Any], chart: Path = CHART
) -> subprocess.CompletedProcess[str]:
    command = [helm, "template", "ckptfs", chart, "--namespace", "ckptfs", "--values=-"]
    text = json.dumps(REQUIRED | {"createAuthority": False} | values)
    return subprocess.run(command, input=text, capture_output=True, text=True, timeout=PROGRAM_S)


def render(helm: Path, chart: Path = CHART, **values: Any) -> dict[tuple[str, str], Any]:
    """Returns the objects by kind and name."""
    done = template(helm, values, chart)
    assert done.returncode == 0, done.stderr
    objects = filter(None, yaml.safe_load_all(done.stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


def config_of(objects: dict[tuple[str, str], Any]) -> str:
    return str(objects["ConfigMap", "ckptfs"]["data"]["ckptfs.toml"])


def has_no_disk_by_default(helm: Path) -> None:
    objects = render(helm)
    assert "disk" not in str(objects["DaemonSet", "ckptfs"]["spec"]["template"]["spec"]["volumes"])
    assert not {"disk", "disk_size"} & tomllib.loads(config_of(objects)).keys()
    # `helm upgrade --reuse-values` from a chart without these values leaves them unset
    assert render(helm, disk=None, diskSize=None) == objects


def gives_the_disk_only_to_the_daemon(helm: Path) -> None:
    objects = render(helm, disk=f"{DISK}/")
    assert {key for key, each in objects.items() if DISK in str(each)} == {
        ("ConfigMap", "ckptfs"),
        ("DaemonSet", "ckptfs"),
    }
    kubernetes_validate.validate(objects["DaemonSet", "ckptfs"], "1.34", strict=True)
    pod = objects["DaemonSet", "ckptfs"]["spec"]["template"]["spec"]
    assert {"name": "disk", "hostPath": {"path": DISK, "type": "DirectoryOrCreate"}} in pod[
        "volumes"
    ]
    assert {"name": "disk", "mountPath": DISK} in pod["containers"][0]["volumeMounts"]
    assert all(each["name"] != "disk" for each in pod["initContainers"][0]["volumeMounts"])


def gives_valid_settings(helm: Path) -> None:
    rules = '[[rules]]\npath = "scratch"\npersist = "never"'
    for size, size_bytes in (
        ("", 8 << 30),
        ("50%", 5 << 30),
        ("1.5Ti", 3 << 39),
        ("9GiB", 9 << 30),
    ):
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            file.write(config_of(render(helm, disk=DISK, diskSize=size, config=rules)))
            file.flush()
            settings = load_with_overrides(Path(file.name), []).settings
        assert (settings.disk, parse_size(settings.disk_size, 10 << 30)) == (DISK, size_bytes)


def refuses_wrong_values(helm: Path) -> None:
    for values, reason in REFUSED:
        done = template(helm, values)
        assert done.returncode and reason in done.stderr, (values, done.stderr)


def needs_only_a_bucket(helm: Path) -> None:
    objects = render(helm, etcd={"image": ""}, hyperpod={"enabled": False}, createAuthority=True)
    assert not {"StatefulSet", "Deployment", "Secret", "Service"} & {kind for kind, _ in objects}
    assert tomllib.loads(config_of(objects))["cluster"] == "auto"


def keeps_the_etcd_of_the_last_release(helm: Path) -> None:
    """As under Argo CD: `helm template` has no `lookup`. --reuse-values leaves the new values unset."""
    new = "groupMemory groupLabel nodeSelector tolerations spreadZones holdSeconds".split()
    for etcd in ({"image": "etcd:1"}, {"image": "", "url": "etcds://own:2379"}):
        with tempfile.TemporaryDirectory() as directory:
            before = render(helm, chart_of(PREVIOUS, Path(directory)), etcd=etcd)
        after = render(helm, etcd=etcd)
        assert after == render(helm, etcd=etcd, **dict.fromkeys(new))
        assert before.keys() <= after.keys()
        assert config_of(before) == config_of(after)
        for key in (key for key in before if key[0] in ("DaemonSet", "StatefulSet", "Deployment")):
            old, now = before[key]["spec"], after[key]["spec"]
            for field in ("selector", "volumeClaimTemplates"):  # these cannot change
                assert old.get(field) == now.get(field)
            for field in ("nodeSelector", "tolerations"):
                assert old["template"]["spec"].get(field) == now["template"]["spec"].get(field)


def follows_the_values_for_nodes(helm: Path) -> None:
    chosen = {"nodeSelector": {"pool": "gpu", "big": "true"}, "tolerations": [{"key": "own"}]}
    objects = render(
        helm, **chosen, groupLabel="size", groupMemory={"S.1": "2Gi"}, spreadZones=True
    )
    pods = {}
    for (kind, name), workload in objects.items():
        if kind in ("DaemonSet", "Deployment", "StatefulSet"):
            kubernetes_validate.validate(workload, "1.34", strict=True)
            pods[name] = workload["spec"]["template"]["spec"]
            tolerated = {one.get("key") for one in pods[name].get("tolerations", ())}
            is_chosen = pods[name].get("nodeSelector") == chosen["nodeSelector"]
            assert is_chosen == ({"own", "nvidia.com/gpu"} <= tolerated) == (kind == "DaemonSet")

    def terms_of(name: str) -> list[Any]:
        required = pods[name]["affinity"]["nodeAffinity"][
            "requiredDuringSchedulingIgnoredDuringExecution"
        ]
        return [term["matchExpressions"] for term in required["nodeSelectorTerms"]]

    for name, operator, memory in (("ckptfs", "NotIn", "65Gi"), ("ckptfs-group-s-1", "In", "2Gi")):
        assert terms_of(name) == [[{"key": "size", "operator": operator, "values": ["S.1"]}]]
        assert pods[name]["containers"][0]["resources"]["requests"]["memory"] == memory
        assert "CKPTFS_DOMAIN-zone=$zone" in pods[name]["containers"][0]["command"][-1]
    assert [term[0]["key"] for term in terms_of("signer")] == ["big", "pool"]
    for config in ('domain = {rack = "1"}', '[domain]\nrack = "1"'):
        assert "CKPTFS_DOMAIN" not in str(render(helm, config=config))


def main(helms: list[Path]) -> None:
    cases = (
        has_no_disk_by_default,
        gives_the_disk_only_to_the_daemon,
        refuses_wrong_values,
        gives_valid_settings,
    )
    cases += (needs_only_a_bucket, keeps_the_etcd_of_the_last_release, follows_the_values_for_nodes)
    for helm in helms:
        for case in cases:
            case(helm)
            print(f"{helm}: {case.__name__.replace('_', ' ')}: passed", flush=True)


if __name__ == "__main__":
    main([Path(word) for word in sys.argv[1:]])
