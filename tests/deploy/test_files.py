"""Tests that the deployment files are valid and consistent with each other."""

import os
import re
import shlex
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from examples.deploy import make_manifests
from mount import VERSION
from mount.config.loader import load_all, load_with_overrides
from mount.config.settings import METRICS_FORM, METRICS_PORT
from mount.monitoring.metrics_server import parse_address
from tests.frameworks.lib import need_command
from tests.support.harness import REPO_ROOT

DEPLOY = REPO_ROOT / "examples/deploy"
KUBERNETES = sorted((DEPLOY / "kubernetes").rglob("*.yaml"))


def documents(path: Path) -> list[dict[str, Any]]:
    return [each for each in yaml.safe_load_all(path.read_text()) if each]


@pytest.mark.parametrize(
    "path", KUBERNETES, ids=lambda path: path.as_posix().partition("deploy/kubernetes/")[2]
)
@pytest.mark.parametrize("version", ["1.30", "1.34", "1.37"])
def test_manifests_are_valid(path: Path, version: str) -> None:
    import kubernetes_validate

    for document in documents(path):
        kubernetes_validate.validate(document, version, strict=True)


def test_manifests_come_from_the_current_chart() -> None:
    """Needs no Helm. `tests/run.sh --kubernetes` also compares the contents."""
    for name in make_manifests.NAMES:
        text = (DEPLOY / "kubernetes" / name).read_text()
        head, _, body = text.partition("\n")
        assert head == make_manifests.head_of(name, body), "run examples/deploy/make_manifests.py"
    chart = yaml.safe_load((DEPLOY / "helm/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION, "run make_manifests.py"


def test_only_the_signer_has_the_private_key_of_the_ca() -> None:
    """The signer also never runs on a node with a mount, because the kubelet of that node could read the key."""
    pods = {}
    for path in KUBERNETES:
        for each in documents(path):
            if each["kind"] == "Pod":
                pods[path.name] = each["spec"]
            elif "template" in each.get("spec", {}):
                pods[each["metadata"]["name"]] = each["spec"]["template"]["spec"]
    workloads = {"ckptfs", "ckptfs-csi", "etcd", "signer", "hyperpod-gateway"}
    assert set(pods) == workloads | {"consumer.yaml", "pod.yaml"}
    having = [name for name, pod in pods.items() if "ckptfs-authority" in str(pod)]
    assert having == ["signer"]
    affinity = pods["signer"]["affinity"]["nodeAffinity"]
    (term,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    ((label, value),) = pods["ckptfs"]["nodeSelector"].items()
    assert term["matchExpressions"] == [{"key": label, "operator": "NotIn", "values": [value]}]


@pytest.mark.parametrize("file", ["ckptfs.yaml", "with-etcd/ckptfs.yaml"])
def test_daemon_set_is_consistent(file: str, tmp_path: Path) -> None:
    by_kind = {each["kind"]: each for each in documents(DEPLOY / "kubernetes" / file)}
    spec = by_kind["DaemonSet"]["spec"]["template"]["spec"]
    container = spec["containers"][0]
    assert container["image"] == f"ckptfs:{VERSION}"
    config = tmp_path / "ckptfs.toml"
    config.write_text(by_kind["ConfigMap"]["data"]["ckptfs.toml"])
    names = [each["name"] for each in container["env"] if each["name"].startswith("CKPTFS_")]
    environ_keys = {name.removeprefix("CKPTFS_").lower() for name in names}
    settings = load_with_overrides(config, []).settings
    assert environ_keys <= set(type(settings).__struct_fields__)
    assert spec["terminationGracePeriodSeconds"] > settings.stop_grace_s
    mounts = {each["name"]: each for each in container["volumeMounts"]}
    assert set(mounts) | {"api"} == {each["name"] for each in spec["volumes"]}
    for name in ("mnt", "run"):
        assert mounts[name]["mountPropagation"] == "Bidirectional"
    words = shlex.split(container["command"][-1].partition("\nexec ")[2])
    mountpoint, path = words[2], words[words.index("--config") + 1]
    assert mountpoint.startswith(mounts["mnt"]["mountPath"] + "/")
    # a file mounted with subPath would not follow changes of the ConfigMap
    assert path == mounts["config"]["mountPath"] + "/ckptfs.toml"
    _, port = parse_address("metrics", settings.metrics, METRICS_PORT, METRICS_FORM)
    assert port == container["ports"][0]["containerPort"]
    if file == "ckptfs.yaml":
        assert settings.cluster == "auto"
        assert settings.state_dir.startswith(mounts["state"]["mountPath"] + "/")
    else:
        assert settings.tls == mounts["tls"]["mountPath"]
        etcd = {each["kind"]: each for each in documents(DEPLOY / "kubernetes/with-etcd/etcd.yaml")}
        service, members = etcd["Service"]["metadata"], etcd["StatefulSet"]["spec"]["replicas"]
        domain = f"{service['name']}.{service['namespace']}.svc"
        for number in range(members):
            assert f"etcd-{number}.{domain}:2379" in settings.cluster
    volume, claim = documents(DEPLOY / "kubernetes/volume.yaml")
    (consumer,) = documents(DEPLOY / "kubernetes/consumer.yaml")
    assert consumer["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"] == "ckptfs"
    assert volume["spec"]["claimRef"].items() <= claim["metadata"].items()
    assert volume["metadata"]["name"] == claim["spec"]["volumeName"]
    (path,) = (each["hostPath"]["path"] for each in spec["volumes"] if each["name"] == "mnt")
    assert volume["spec"]["hostPath"]["path"] == path
    (mount,) = consumer["spec"]["containers"][0]["volumeMounts"]
    assert mount["mountPropagation"] == "HostToContainer"
    assert mountpoint in consumer["spec"]["containers"][0]["command"]


@pytest.mark.parametrize(
    ("address", "any_address"), [("192.0.2.5", "0.0.0.0"), ("2001:db8::5", "::")]
)
def test_pods_listen_in_the_family_of_their_node(
    address: str, any_address: str, tmp_path: Path
) -> None:
    (tmp_path / "ckptfs").write_text('#!/bin/sh\nenv; printf "%s\\n" "$@"')
    (tmp_path / "ckptfs").chmod(0o755)

    def start(manifest: dict[str, Any], **more: str) -> list[str]:
        container = manifest["spec"]["template"]["spec"]["containers"][0]
        env = {
            each["name"]: address if each["name"].endswith("_IP") else "2048"
            for each in container["env"]
        }
        env |= {"PATH": f"{tmp_path}:{os.defpath}", **more}
        return subprocess.check_output(container["command"], env=env, text=True).splitlines()

    by_kind = {each["kind"]: each for each in documents(DEPLOY / "kubernetes/ckptfs.yaml")}
    config = tmp_path / "ckptfs.toml"
    config.write_text(by_kind["ConfigMap"]["data"]["ckptfs.toml"])
    lines = start(by_kind["DaemonSet"])
    settings = load_all(
        config, {}, environ=dict(line.split("=", 1) for line in lines if "=" in line)
    ).settings
    assert parse_address("", settings.listen, 0, "") == (address, 0)  # the node has four ports
    with_etcd = documents(DEPLOY / "kubernetes/with-etcd/ckptfs.yaml")[-1]
    (listen,) = (line for line in start(with_etcd) if line.startswith("CKPTFS_LISTEN="))
    assert parse_address("", listen.partition("=")[2], 0, "") == (address, 9470)
    assert parse_address("", settings.metrics, 0, "") == (any_address, 9469)
    assert "CKPTFS_LISTEN=own" in start(by_kind["DaemonSet"], CKPTFS_LISTEN="own")
    gateway = documents(DEPLOY / "kubernetes/hyperpod.yaml")[-1]
    lines = start(gateway)
    assert parse_address("", lines[lines.index("--listen") + 1], 0, "") == (any_address, 0)
    daemon, gateway = (each["spec"]["template"]["spec"] for each in (by_kind["DaemonSet"], gateway))
    for key in ("nodeSelector", "tolerations"):  # the gateway's Service is local to each node
        assert gateway[key] == daemon[key]


def test_conda_environment_fits_the_project() -> None:
    """`tests/run.sh --platforms installation` installs it."""
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
    python, *_, pip = yaml.safe_load((DEPLOY / "environment.yml").read_text())["dependencies"]
    assert python == f"python{project['requires-python']}"
    assert (DEPLOY / pip["pip"][0]).samefile(REPO_ROOT)


def test_image_and_archive_carry_the_newest_python() -> None:
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
    *_, newest = re.findall(r"Python :: (3\.\d+)", "\n".join(project["classifiers"]))
    stages = re.findall(r"^FROM python:([\d.]+)-", (DEPLOY / "Dockerfile").read_text(), re.M)
    assert stages == [newest, newest]
    assert re.findall(r"^python=(\S+)", (DEPLOY / "release.sh").read_text(), re.M) == [newest]


@pytest.mark.slow
def test_systemd_unit_is_valid(tmp_path: Path) -> None:
    need_command("systemd-analyze")
    unit = tmp_path / "ckptfs@.service"
    text = (DEPLOY / "systemd/ckptfs@.service").read_text()
    command = tmp_path / "ckptfs"
    command.write_text("#!/bin/sh\n")
    command.chmod(0o755)
    unit.write_text(text.replace("/usr/local/bin/ckptfs", str(command)))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | {"SYSTEMD_UNIT_PATH": f"{tmp_path}:"},
    )
    assert done.returncode == 0, done.stderr
    assert "ckptfs@" not in done.stderr, done.stderr
    assert {"OOMPolicy=continue", "StartLimitIntervalSec=0"} <= set(text.splitlines())
    # each of these gives the service a mount namespace, the first only in systemd 239
    assert not re.search(r"^(MountFlags|Private|Protect|Read|Bind|Inaccessible)", text, re.M)
    before = re.findall(r"^ExecStartPre=(.)", text, re.MULTILINE)
    assert before == ["-", "-"]  # both fail on a dead mount, which must not stop the restart
    settings = load_with_overrides(DEPLOY / "systemd/ckpt.toml", []).settings
    stop_s = re.search(r"^TimeoutStopSec=(\d+)$", text, re.MULTILINE)
    assert stop_s is not None
    assert int(stop_s[1]) > settings.stop_grace_s


def test_commented_example_settings_are_valid(tmp_path: Path) -> None:
    text = (DEPLOY / "systemd/ckpt.toml").read_text()
    lines = [re.sub(r"^# (?=[a-z\[][^:]*( = |\]\])|\[\[)", "", line) for line in text.splitlines()]
    path = tmp_path / "all.toml"
    auto, own = (line for line in lines if line.startswith("cluster = "))
    (tls,) = (line for line in lines if line.startswith("tls = "))
    for others in ([own, tls], [auto]):  # the two kinds of cluster exclude each other
        path.write_text("\n".join(line for line in lines if line not in others))
        loaded = load_with_overrides(path, [])
        loaded.settings.check_complete()
    assert {"durable", "cluster", "node", "tls", "domain", "rules"} <= set(loaded.origins)


@pytest.mark.slow
def test_scripts_pass_the_linter() -> None:
    folders = "examples examples/deploy examples/deploy/slurm tests tests/deploy/kubernetes .ci"
    folders += " examples/deploy/debian"
    scripts = [
        path
        for directory in folders.split()
        for path in (REPO_ROOT / directory).iterdir()
        if path.is_file() and path.read_bytes()[:20].startswith(b"#!/usr/bin/env bash")
    ]
    assert len(scripts) >= 7
    need_command("shellcheck")
    subprocess.run(["shellcheck", "-x", "-P", "SCRIPTDIR", *scripts], check=True)
    assert all(os.access(script, os.X_OK) or script.name == "environment.sh" for script in scripts)


def test_slurm_prolog_recognises_messages_that_exist() -> None:
    patterns = re.findall(r'\*"( [a-z ]+)"\*\)', (DEPLOY / "slurm/prolog.sh").read_text())
    messages = "".join(path.read_text() for path in REPO_ROOT.glob("fs/storage/owner*.py"))
    assert len(patterns) == 2
    assert all(pattern in messages for pattern in patterns)


def test_dockerfile_copies_existing_files() -> None:
    text = (DEPLOY / "Dockerfile").read_text()
    ignored = (REPO_ROOT / ".dockerignore").read_text().splitlines()
    copied = [
        name
        for line in re.findall(r"^COPY (?!--)(.*) \S+$", text, re.MULTILINE)
        for name in line.split()
    ]
    assert copied
    for name in copied:
        assert (REPO_ROOT / name).exists()
        assert f"!{name}" in ignored
