"""Installs, upgrades and rolls back the chart on a real API server without nodes.

python -m tests.deploy.kubernetes.releases TOOLS HELM...      TOOLS: the directory of kube-apiserver and kubectl
"""

import contextlib
import itertools
import json
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from examples.deploy.make_manifests import CHART
from tests.support.harness import REPO_ROOT
from tests.support.services.etcd import EtcdCluster
from tests.support.services.rgw import free_ports
from tests.support.waiting import PROGRAM_S, wait_until

RELEASE, PREVIOUS = "7e34fd0", "964da907"  # 0.2.0 and 0.8.0
AUTHORITY, NAMESPACE = "-n ckptfs secret ckptfs-authority", "namespace aws-hyperpod"


class Site:
    """A client of the API server, with one version of Helm."""

    def __init__(self, tools: Path, helm: Path, home: Path) -> None:
        self._programs = {"kubectl": tools / "kubectl", "helm": helm}
        self._env = {"HOME": str(home), "KUBECONFIG": str(home / "kubeconfig")}

    def run(
        self, words: str, *more: str | Path, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        name, *arguments = words.split()
        command = [self._programs[name], *arguments, *more]
        done = subprocess.run(
            command, env=self._env, capture_output=True, text=True, timeout=PROGRAM_S
        )
        assert not (check and done.returncode), f"{words}: {done.stderr}"
        return done

    def get(self, what: str) -> dict[str, Any]:
        return dict(json.loads(self.run(f"kubectl get -ojson {what}").stdout))

    def deploy(self, chart: Path, image: str, *more: str, check: bool = True) -> str:
        """Installs or upgrades. Returns Helm's errors."""
        values = f"etcd.image=etcd:1,bucket=s3://bucket/run,hyperpod.enabled=true,image={image}"
        words = f"helm upgrade --install --create-namespace -n ckptfs --set {values} ckptfs"
        return self.run(words, chart, *more, check=check).stderr

    def roll_back(self, revision: int, image: str) -> None:
        self.run(f"helm rollback -n ckptfs ckptfs {revision}")
        pod = self.get("-n ckptfs daemonset ckptfs")["spec"]["template"]["spec"]
        assert pod["containers"][0]["image"] == image

    def lasting(self) -> list[Any]:
        """Returns the facts that no upgrade or rollback may change."""
        namespace = self.get(NAMESPACE)
        assert namespace["status"]["phase"] == "Active"
        return [self.get(AUTHORITY)["data"], namespace["metadata"]["uid"]]


def from_the_last_release(site: Site, old_chart: Path) -> None:
    """Its first revision has the authority, and its second has not."""
    site.deploy(old_chart, "i:1")
    before = site.lasting()
    site.deploy(old_chart, "i:2")
    site.deploy(CHART, "i:3", "--reuse-values")
    assert site.lasting() == before
    site.roll_back(1, "i:1")
    site.deploy(CHART, "i:5", "--set", "createAuthority=false")
    site.roll_back(2, "i:2")
    assert site.lasting() == before


def on_hyperpod(site: Site, old_chart: Path) -> None:
    """Amazon's chart has created the namespace, and Amazon's checkpointing is still turned on."""
    service = "-n aws-hyperpod service ai-toolkit-gossip-headless"
    site.run(f"kubectl create {NAMESPACE}")
    site.run(f"kubectl create {service.replace('service', 'service clusterip')} --tcp 9200")
    assert "turn off HyperPod's managed" in site.deploy(CHART, "i:1", check=False)
    site.run(f"kubectl delete {service}")
    site.deploy(CHART, "i:1")
    before = site.lasting()
    site.deploy(CHART, "i:2")
    site.roll_back(1, "i:1")
    site.run("helm uninstall -n ckptfs ckptfs")
    assert site.lasting() == before


def with_an_own_authority(site: Site, old_chart: Path) -> None:
    site.run("kubectl create namespace ckptfs")
    site.run("kubectl create -n ckptfs secret generic ckptfs-authority --from-literal ca.pem=own")
    before = site.get(AUTHORITY)
    site.deploy(CHART, "i:1")
    site.deploy(CHART, "i:2")
    site.roll_back(1, "i:1")
    assert site.get(AUTHORITY) == before


def keeps_its_kind_of_etcd(site: Site, old_chart: Path) -> None:
    """A forgotten value must not delete the etcd of running nodes."""
    auto = ("--set", "etcd.image=")
    site.deploy(old_chart, "i:1")
    assert "cannot change between" in site.deploy(CHART, "i:2", *auto, check=False)
    site.get("-n ckptfs statefulset etcd")
    site.run("helm uninstall -n ckptfs ckptfs")
    site.deploy(CHART, "i:1", *auto, "--set", "hyperpod.enabled=false")
    site.deploy(CHART, "i:2", *auto, "--set", "hyperpod.enabled=false")
    assert "cannot change between" in site.deploy(CHART, "i:3", check=False)


@contextlib.contextmanager
def api_server(tools: Path, helm: Path) -> Iterator[Site]:
    """Starts an empty API server on loopback. Without controllers, a used one could not be emptied."""
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        etcd = EtcdCluster(home / "etcd")
        stack.callback(etcd.close)
        ((host, etcd_port),), (port,), token = etcd.endpoints, free_ports(1), secrets.token_hex()
        subprocess.run(["openssl", "genrsa", "-out", home / "key"], check=True, capture_output=True)
        (home / "tokens").write_text(f"{token},admin,1,system:masters\n")
        cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "apiserver.crt"}
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
        }
        (home / "kubeconfig").write_text(json.dumps(config))
        options = f"""--etcd-servers http://{host}:{etcd_port} --bind-address 127.0.0.1 --secure-port {port}
            --advertise-address 127.0.0.1 --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/24
            --allow-privileged --cert-dir . --token-auth-file tokens --service-account-issuer https://localhost
            --service-account-key-file key --service-account-signing-key-file key"""
        log = stack.enter_context(open(home / "log", "w"))
        server = subprocess.Popen(
            [tools / "kube-apiserver", *options.split()], cwd=home, stderr=log
        )
        stack.enter_context(server)
        stack.callback(server.kill)
        site = Site(tools, helm, home)

        def is_ready() -> bool:
            assert server.poll() is None, (home / "log").read_text()[-2000:]
            return not site.run("kubectl get --raw /readyz", check=False).returncode

        wait_until(is_ready, "the API server", 1)
        yield site


def chart_of(commit: str, directory: Path) -> Path:
    """Unpacks the chart of a release."""
    archive = subprocess.check_output(["git", "-C", REPO_ROOT, "archive", commit, "examples"])
    subprocess.run(["tar", "-xC", directory], input=archive, check=True)
    return directory / "examples/deploy/helm"


def main(tools: Path, helms: list[Path]) -> None:
    with tempfile.TemporaryDirectory() as old:
        old_chart = chart_of(RELEASE, Path(old))
        cases = (from_the_last_release, on_hyperpod, with_an_own_authority, keeps_its_kind_of_etcd)
        for helm, case in itertools.product(helms, cases):
            with api_server(tools, helm) as site:
                case(site, old_chart)
                version = site.run("helm version --short").stdout.strip()
                print(f"Helm {version}: {case.__name__.replace('_', ' ')}: passed", flush=True)


if __name__ == "__main__":
    directory, *programs = (Path(os.path.abspath(word)) for word in sys.argv[1:])
    main(directory, programs)
