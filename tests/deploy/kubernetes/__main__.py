"""Runs the chart on a real Kubernetes.

    ./tests/run.sh --kubernetes [PART...]      values, releases, fresh, upgraded; see the modules with these names

Needs root, cgroup v1 and micromamba. The scripts in this directory start nodes with real kubelets, in namespaces
without a route out. KUBE_CACHE keeps programs and images between runs (default: ~/.cache/ckptfs-kubernetes).
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from examples.deploy import make_manifests
from tests.deploy.kubernetes import fresh, releases, upgraded, values
from tests.deploy.kubernetes.driving import HERE, inside, kubectl, say
from tests.support.harness import REPO_ROOT


def report() -> None:
    print(kubectl("get pods -A -owide", check=False))
    print(kubectl("get events -A --field-selector type=Warning", check=False)[-5000:])
    for selection in ("-n ckptfs -l app=ckptfs", "-n ckptfs -l app=ckptfs-csi", "-l job-name"):
        words = f"logs --prefix --all-containers --tail 40 --ignore-errors {selection}"
        print(kubectl(words, check=False))


def in_new_cluster(story: Callable[[], None]) -> None:
    try:
        subprocess.run([HERE / "up.sh"], check=True)
        try:
            inside(HERE / "s3.sh")
            kubectl("label namespace default pod-security.kubernetes.io/enforce=baseline")
            story()
        except Exception:
            report()
            raise
    finally:
        subprocess.run([HERE / "down.sh"], check=True)


def main() -> None:
    cache = os.environ.setdefault("KUBE_CACHE", str(Path.home() / ".cache/ckptfs-kubernetes"))
    os.environ.setdefault("KUBE_STATE", f"{tempfile.gettempdir()}/kube-{os.getpid()}")
    os.environ["PATH"] += f":{cache}/tools/bin"
    helms = [Path(cache, f"helm{major}/bin/helm") for major in (3, 4)]
    parts = {
        "values": lambda: values.main(helms),
        "releases": lambda: releases.main(Path(cache, "tools/bin"), helms),
        "fresh": lambda: in_new_cluster(fresh.main),
        "upgraded": lambda: in_new_cluster(upgraded.main),
    }
    if unknown := set(sys.argv[1:]) - set(parts):
        sys.exit(f"no such part: {', '.join(sorted(unknown))}; choose from {', '.join(parts)}")
    subprocess.run([HERE / "prepare.sh", REPO_ROOT, releases.PREVIOUS], check=True)
    for name in make_manifests.NAMES:
        text = (make_manifests.HERE / "kubernetes" / name).read_text()
        assert text == make_manifests.text_of(name), "run examples/deploy/make_manifests.py"
    for name in sys.argv[1:] or parts:
        parts[name]()
        say(f"{name}: passed")


if __name__ == "__main__":
    main()
