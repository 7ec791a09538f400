"""Renders the chart with right and wrong values of the local disk. Needs no cluster.

python -m tests.deploy.kubernetes.values HELM...
"""

from __future__ import annotations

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


def template(helm: Path, values: dict[str, Any]) -> subprocess.CompletedProcess[str]:
    command = [helm, "template", "ckptfs", CHART, "--namespace", "ckptfs", "--values=-"]
    text = json.dumps(REQUIRED | {"createAuthority": False} | values)
    return subprocess.run(command, input=text, capture_output=True, text=True, timeout=PROGRAM_S)


def render(helm: Path, **values: Any) -> dict[tuple[str, str], Any]:
    """Returns the objects by kind and name."""
    done = template(helm, values)
    assert done.returncode == 0, done.stderr
    objects = filter(None, yaml.safe_load_all(done.stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


def config_of(objects: dict[tuple[str, str], Any]) -> str:
    return str(objects["ConfigMap", "ckptfs"]["data"]["ckptfs.toml"])


def is_off_by_default(helm: Path) -> None:
    objects = render(helm)
    assert "disk" not in str(objects["DaemonSet", "ckptfs"]["spec"]["template"]["spec"]["volumes"])
    assert not {"disk", "disk_size"} & tomllib.loads(config_of(objects)).keys()
    # `helm upgrade --reuse-values` from a chart without these values leaves them unset
    assert render(helm, disk=None, diskSize=None) == objects


def reaches_only_the_daemon(helm: Path) -> None:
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


def main(helms: list[Path]) -> None:
    cases = (is_off_by_default, reaches_only_the_daemon, refuses_wrong_values, gives_valid_settings)
    for helm in helms:
        for case in cases:
            case(helm)
            print(f"{helm}: the disk {case.__name__.replace('_', ' ')}: passed", flush=True)


if __name__ == "__main__":
    main([Path(word) for word in sys.argv[1:]])
