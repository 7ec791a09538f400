"""Tests of `ckptfs gateway hyperpod` with Amazon's unmodified client for HyperPod checkpoints."""

import contextlib
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import NodeMaker
from tests.frameworks import lib
from tests.mount.gateway.test_hyperpod import Client
from tests.s3.bucket import PREFIX
from tests.s3.mounted.lib import mounted
from tests.support.harness import Mount
from tests.support.services.etcd import EtcdCluster, free_ports
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until


@contextlib.contextmanager
def gateway(mount: Mount) -> Iterator[dict[str, str]]:
    """Runs the gateway on a directory of *mount*. Yields environment variables for its clients."""
    (port,) = free_ports(1)
    directory = mount.path / "hyperpod"
    directory.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "mount.cli.main", "gateway", "hyperpod", str(directory)]
    command += ["--listen", f"127.0.0.1:{port}"]
    process = subprocess.Popen(command, env=mount.env, cwd="/")

    def listens() -> bool:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
            return True
        return False

    try:
        wait_until(listens, "the gateway")
        yield {"http_proxy": f"http://127.0.0.1:{port}", "no_proxy": ""}
    finally:
        process.terminate()
        process.wait(DEADLINE_S)


@pytest.mark.parametrize("lane", ["passthrough"], indirect=True)
def test_save_and_load_with_other_numbers_of_ranks(has_torch: None, mnt_obj: Mount) -> None:
    lib.need_installed("amzn_sagemaker_checkpointing")
    run = mnt_obj.path / "hyperpod" / "run"
    plain = mnt_obj.path / "plain" / "step_30"
    with gateway(mnt_obj) as env:
        actions = ("save=10", "save=20", "save=30", "save=40", "latest=40", "load=20")
        lib.ranks("hyperpod", 2, "run", *actions, env=env)
        wait_until(lambda: not list(run.glob("rank_*/step_10")), "the retention")
        steps = {path.name for path in run.glob("rank_*/*")}
        # the client requests that three steps are retained
        assert steps == {"step_20", "step_30", "step_40"}
        mnt_obj.cli("gateway", "export", str(run), "30", str(plain))
        assert str(plain) in mnt_obj.cli("latest", str(plain.parent)).stdout
        lib.ranks("hyperpod", 4, "run", "latest=40", env=env)
        (run / "rank_1/step_40/checkpoint.pt").unlink()
        lib.ranks("hyperpod", 1, "run", f"plain=30={plain}", "latest=30", env=env)


@pytest.mark.long
def test_load_through_another_node_after_the_first_died(has_torch: None, etcd: EtcdCluster) -> None:
    lib.need_installed("amzn_sagemaker_checkpointing")
    nodes = NodeMaker(etcd)
    try:
        one, two = nodes.add("a"), nodes.add("b")
        with gateway(one) as env:
            lib.ranks("hyperpod", 2, "run", "save=7", env=env)
        one.cli("wait", str(one.path), "--until", "replicated", "--timeout", DEADLINE, "-q")
        one.kill_supervisor()
        with gateway(two) as env:
            lib.ranks("hyperpod", 1, "run", "latest=7", env=env)
    finally:
        for mount in nodes.mounts:
            mount.close()


@pytest.mark.long
def test_load_from_s3_when_the_gateway_is_unreachable(
    has_torch: None, make_mount: Callable[..., Mount], rgw: Rgw, proxy: FaultProxy, tmp_path: Path
) -> None:
    """Without the gateway, the client reads from S3. It must skip the newest step, which is unfinished."""
    lib.need_installed("amzn_sagemaker_checkpointing")
    node = mounted(make_mount, rgw, proxy, tmp_path)
    with gateway(node.mount) as env:
        address = env["http_proxy"]
        lib.ranks("hyperpod", 2, "run", "save=1", "save=2", env=env)
        client = Client(int(address.rpartition(":")[2]))
        for rank in range(2):
            assert client.ask("POST", f"/v1/cp/checkpoints/run/{rank}/3", b"data")[0] == 200
        node.wait_durable()
    s3 = {
        **rgw.credentials_env(),
        "AWS_ENDPOINT_URL": rgw.endpoint_url,
        "S3_TIER": f"s3://{node.bucket.name}/{PREFIX}/hyperpod",
        # not http_proxy, which the client's S3 library would use in spite of no_proxy
        "all_proxy": address,
        "no_proxy": "",
    }
    lib.ranks("hyperpod", 2, "run", "latest=2", env=s3)
