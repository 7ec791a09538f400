"""Writes mount.VERSION into the chart in helm/, and generates the plain manifests in kubernetes/. Needs `helm`.

python examples/deploy/make_manifests.py
"""

import hashlib
import re
import runpy
import subprocess
from pathlib import Path

HERE = Path(__file__).parent
CHART = HERE / "helm"
NAMES = (
    *("ckptfs.yaml", "csi.yaml", "hyperpod.yaml", "rights.yaml"),
    *("with-etcd/certificates.yaml", "with-etcd/ckptfs.yaml", "with-etcd/etcd.yaml"),
)
WITH_ETCD = ("etcd.image=my-registry/etcd:v3.5.21", "createAuthority=false")
VALUES = (
    "bucket=s3://my-bucket/run-7",
    "role=arn:aws:iam::111122223333:role/ckptfs",
    "createNamespace=true",
    "hyperpod.enabled=true",
    # for pods that use volume.yaml
    "updateStrategy=OnDelete",
    "leaseSeconds=10",
)


def values_of(name: str) -> tuple[str, ...]:
    return VALUES + WITH_ETCD if name.startswith("with-etcd/") else VALUES


def head_of(name: str, body: str) -> str:
    """Returns the first line of a manifest. Its checksum changes with the sources, and with an edit by hand."""
    templates = ("_config.tpl", "_disk.tpl", "_nodes.tpl", Path(name).name)
    sources = (CHART / "values.yaml", *(CHART / "templates" / each for each in templates))
    texts = [*values_of(name), *(path.read_text() for path in sources), body]
    checksum = hashlib.sha256("\0".join(texts).encode()).hexdigest()[:12]
    return f"# Generated from examples/deploy/helm by make_manifests.py ({checksum}). Edit only a copy."


def text_of(name: str) -> str:
    """Returns the contents of a manifest."""
    command = ["helm", "template", "ckptfs", str(CHART), "--namespace", "ckptfs"]
    command += ["--show-only", f"templates/{Path(name).name}", "--set", ",".join(values_of(name))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(done.stderr)
    objects = re.sub(r"^# Source: .*\n|^\n", "", done.stdout, flags=re.MULTILINE).split("---\n")[1:]
    # Helm sorts the objects by kind
    template = (CHART / "templates" / Path(name).name).read_text()
    objects.sort(key=lambda text: template.index(re.findall(r"\nkind: \w+\n", text)[0]))
    body = "---\n".join(objects)
    return f"{head_of(name, body)}\n{body}"


def write_version() -> None:
    """Sets the version of the chart, and the tag of its default image."""
    version = runpy.run_path(str(HERE / "../../mount/__init__.py"))["VERSION"]
    line = re.compile(r"^(version: |appVersion: |image: ckptfs:).*", re.MULTILINE)
    for path in (CHART / "Chart.yaml", CHART / "values.yaml"):
        path.write_text(line.sub(rf"\g<1>{version}", path.read_text()))


if __name__ == "__main__":
    write_version()
    for manifest in NAMES:
        (HERE / "kubernetes" / manifest).write_text(text_of(manifest))
