"""Installs the package on machines with real systemd, and reboots or replaces them while uploads are pending.

Run it with `python -m`, as root. Only the build and apt use the network. The store is Ceph, behind a proxy that
refuses uploads until a shutdown has waited for them.
"""

import contextlib
import hashlib
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from mount.config.settings import Settings
from tests.deploy.platforms import building, downloads
from tests.deploy.platforms.booted_node import (
    GATEWAY,
    BootedNode,
    create_switch,
    output_of,
    system_root,
)
from tests.deploy.platforms.slurm import run_isolated
from tests.support.harness import REPO_ROOT
from tests.support.services.fault_proxy import FaultProxy, Rule
from tests.support.services.rgw import Rgw
from tests.support.services.s3_faults import slow_down
from tests.support.waiting import DEADLINE, wait_until

pytestmark = pytest.mark.timeout(1200)

DIST_VARIABLE, DISKS_VARIABLE = "CKPTFS_TEST_DIST", "CKPTFS_TEST_DISKS"
GUIDE = (REPO_ROOT / "docs/mount-with-s3.md").read_text()
AT_BOOT = re.search(r"## Mount at boot.*?```sh\n(.*?)```", GUIDE, re.S)[1]
AUTO = """echo 'cluster = "auto"' >> ckpt.toml\n"""
TOKENS = """echo 'token_file = "/etc/ckptfs/token"' >> ckpt.toml
if [ "$(hostname -s)" = node-1 ]; then
    echo 'new_cluster = true' >> ckpt.toml
else
    echo 'join = "node-1"' >> ckpt.toml && scp node-1:/etc/ckptfs/token .
fi
"""
AUTO_OPTIONS = "cluster=auto,mode=1777,_netdev,nofail,x-systemd.mount-timeout=6min"
TRAIN = "GLOO_SOCKET_IFNAME=eth0 PYTHONPATH=/opt/libraries /opt/python/bin/python /opt/dcp_step.py /ckpt/run"
REFUSED_S = Settings().stop_grace_s + 5  # for how long a shutdown finds the store busy
TROUBLE = re.compile(
    r"ordering cycle|timed out\.|Killing process|Traceback|may not wait|lost at this"
)
# A filesystem whose server is late, and which nothing else orders. Its name needs escapes in that of its unit.
SHARED = "/shared-fs"
SHARED_FSTAB = f"/srv {SHARED} none bind,_netdev,nofail,x-systemd.requires=late.service 0 0"
LATE = "[Service]\nType=oneshot\nExecStart=sleep 5\n"


class Site:
    """Nodes with the package and with credentials for a bucket."""

    def __init__(self, rgw: Rgw, proxy: FaultProxy, stack: contextlib.ExitStack) -> None:
        self.proxy = proxy
        self.nodes: list[BootedNode] = []
        self._rgw, self._stack = rgw, stack
        self._bucket = rgw.new_bucket()
        self.durable = f"s3://{self._bucket}/team"
        self.options = f"--durable {self.durable} --s3-endpoint {proxy.url}"

    def boot(self, *numbers: int) -> list[BootedNode]:
        """Adds machines with fresh disks, and returns them."""
        shares = {f"/opt/{name}": path for name, path in downloads.python_with_torch().items()}
        shares["/opt/dcp_step.py"] = Path(__file__).with_name("dcp_step.py")
        shares["/opt/dist"] = Path(os.environ[DIST_VARIABLE])
        nodes = []
        for number in numbers:
            disk = Path(tempfile.mkdtemp(dir=os.environ[DISKS_VARIABLE]))
            nodes.append(node := BootedNode(number, disk, shares))
            self._stack.callback(node.close)
            node.power_on()
        variables = "".join(
            f"{name}={value}\n" for name, value in self._rgw.credentials_env().items()
        )
        for node in nodes:
            node.wait_for_boot()
            node.run("dpkg --force-unsafe-io -i /opt/dist/*.deb; mkdir /ckpt")
            # The unit reads the first file. Logins and, through the drop-in, /etc/fstab read the second.
            for name in ("etc/ckptfs/environment", "etc/environment"):
                (node.root / name).write_text(variables)
            (drop_ins := node.root / "etc/systemd/system/ckpt.mount.d").mkdir()
            (drop_ins / "keys.conf").write_text("[Mount]\nEnvironmentFile=/etc/environment\n")
        self.nodes = sorted([*self.nodes, *nodes], key=lambda node: node.name)
        return nodes

    def follow_guide(self, *nodes: BootedNode, block: str = AT_BOOT) -> None:
        """Runs the commands of "Mount at boot" on all *nodes* at once."""
        script = block.replace("s3://my-bucket/team", self.durable)
        script = script.replace("https://s3.example.com", self.proxy.url)
        for node in nodes:
            (node.root / "etc/ckptfs/environment").unlink()  # the guide writes it
        for process in [node.start_login(script) for node in nodes]:
            output_of(process)
        for node in nodes:
            assert not (node.root / "etc/ckptfs/environment").stat().st_mode & 0o077

    def add_to_fstab(self, options: str, *nodes: BootedNode) -> None:
        """Adds the line for /ckpt, and begins a reboot."""
        line = f"{self.durable} /ckpt fuse.ckptfs s3_endpoint={self.proxy.url},{options} 0 0"
        for node in nodes:
            node.run(f"echo '{line}' >> /etc/fstab")
            node.begin_reboot()

    def lose(self, *nodes: BootedNode) -> None:
        """Cuts the power of *nodes* at once and for good."""
        for node in nodes:
            assert "Traceback" not in node.journal()
        for node in nodes:
            node.unplug()
        for node in nodes:
            node.close()
            self.nodes.remove(node)

    def wait_for_members(self) -> None:
        """Waits until each node says that etcd runs on all nodes, and on no dead one."""
        names = {node.name for node in self.nodes}

        def members(node: BootedNode) -> set[str]:
            line = re.search(r"etcd runs on (.*)", node.run("ckptfs status /ckpt"))
            return set(line[1].split(", ")) if line else set()

        wait_until(
            lambda: all(members(node) == names for node in self.nodes), f"etcd on {names}", 2
        )

    def refuse_uploads(self) -> Rule:
        writes = ("put_object", "upload_part", "create_multipart_upload")
        return self.proxy.inject(
            slow_down(), operation=writes, when=lambda request: "/run/" in request.key, times=None
        )

    def stored(self, prefix: str) -> set[str]:
        """Returns the names in a directory of the bucket."""
        listing = self._rgw.owner.list_objects_v2(Bucket=self._bucket, Prefix=f"team/{prefix}/")
        return {entry["Key"].rpartition("/")[2] for entry in listing.get("Contents", ())} - {""}

    def stored_digest(self, path: str) -> str:
        body = self._rgw.owner.get_object(Bucket=self._bucket, Key=f"team/{path}")["Body"]
        return hashlib.sha256(body.read()).hexdigest()

    def train(self, last_step: int, hosts: Sequence[BootedNode] = ()) -> None:
        """Runs one rank on each of *hosts*, or on each node. They must resume from *last_step*, and save the next one.

        The first rank must be on node-1.
        """
        hosts = hosts or self.nodes
        ranks = [node.start(f"{TRAIN} {rank} {len(hosts)}") for rank, node in enumerate(hosts)]
        for rank in ranks:
            assert f"resumed from step {last_step}." in output_of(rank)

    def shut_down_after_save(self, step: int, gap_s: float = 0.0) -> None:
        """Saves a step, and shuts all nodes down, *gap_s* apart. They must wait for the store."""
        with self.refuse_uploads():
            self.train(step - 1)
            for node in self.nodes:
                node.begin_reboot()
                time.sleep(gap_s)
            time.sleep(REFUSED_S)
            assert not self.stored(f"run/step_{step}")
        for node in self.nodes:
            node.wait_until_off()
        shards = {f"__{rank}_0.distcp" for rank in range(len(self.nodes))}
        assert self.stored(f"run/step_{step}") >= {".metadata", *shards}


def boot_again(*nodes: BootedNode) -> None:
    """Boots nodes whose shutdown must have been clean."""
    for node in nodes:
        node.wait_until_off()
        node.power_on()
    for node in nodes:
        node.wait_for_boot()
        assert not [line for line in node.journal(-1).splitlines() if TROUBLE.search(line)]


@pytest.fixture(scope="module")
def ceph(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rgw]:
    create_switch()
    with contextlib.closing(Rgw.start(tmp_path_factory.mktemp("ceph") / "rgw")) as rgw:
        yield rgw


@pytest.fixture
def site(ceph: Rgw) -> Iterator[Site]:
    with FaultProxy(ceph.port, host=GATEWAY) as proxy, contextlib.ExitStack() as stack:
        yield Site(ceph, proxy, stack)


@pytest.fixture
def show(capsys: pytest.CaptureFixture[str]) -> Callable[[str], None]:
    """Returns a function that prints a figure, even if the test passes."""

    def show(text: str) -> None:
        with capsys.disabled():
            print(f"\n{text}", flush=True)

    return show


def wait_for_mount(*nodes: BootedNode) -> None:
    for node in nodes:
        node.run("until ckptfs status /ckpt >/dev/null 2>&1; do sleep 1; done")


def reboot_after_save(site: Site, node: BootedNode, step: int) -> None:
    """Saves a step, and reboots one node, which must leave its files to the others."""
    with site.refuse_uploads():
        site.train(step - 1)
        node.begin_reboot()
        boot_again(node)
        wait_for_mount(node)
        assert not site.stored(f"run/step_{step}")
        assert "waiting up to" not in node.journal()  # for its own lease


def test_cluster_of_the_guide_survives_reboots(site: Site) -> None:
    nodes = site.boot(1, 2, 3)
    for node in nodes:
        site.follow_guide(node)
    for step, node in enumerate(nodes, 1):
        reboot_after_save(site, node, step)
    # with a gap, the first node still leaves its files and its vote in etcd to the others
    for step, gap_s in ((4, 0.0), (5, 0.5), (6, 2.0)):
        site.shut_down_after_save(step, gap_s)
        boot_again(*nodes)
        wait_for_mount(*nodes)
    site.train(6)


def test_cluster_of_the_guide_heals_after_replacements(
    site: Site, show: Callable[[str], None]
) -> None:
    def replace(lost: Sequence[BootedNode], *numbers: int) -> None:
        site.lose(*lost)
        lost_s = time.monotonic()
        fresh = site.boot(*numbers)
        began_s = time.monotonic()
        site.follow_guide(*fresh)
        wait_for_mount(*fresh)
        show(
            f"unit, {len(lost)} of 3 nodes replaced: /ckpt is back {time.monotonic() - began_s:.0f} s "
            f"after their start (aim: 150 s), which was {began_s - lost_s:.0f} s after the loss"
        )

    survivor, *others = site.boot(1, 2, 3)
    site.follow_guide(*others)  # so the founder is among the lost
    site.follow_guide(survivor)
    site.wait_for_members()
    site.train(0)
    with site.refuse_uploads():
        site.train(1, [survivor] * 3)
        lines = survivor.run("cd /ckpt/run/step_2; sha256sum .metadata *").splitlines()
        digests = {name: digest for digest, name in map(str.split, lines)}
        replace(others, 2, 4)  # one has the name and the address of its predecessor
        assert not site.stored("run/step_2")
    wait_until(lambda: site.stored("run/step_2") >= digests.keys(), "the survivor's save", 1)
    assert {name: site.stored_digest(f"run/step_2/{name}") for name in digests} == digests
    site.train(2)
    site.wait_for_members()
    survivor.run(f"ckptfs wait /ckpt/run/step_3 --timeout {DEADLINE}")
    replace(list(site.nodes), 1, 5, 6)
    site.train(3)
    site.wait_for_members()
    site.nodes[0].run(f"ckptfs wait /ckpt/run/step_4 --timeout {DEADLINE}")
    assert not [node.name for node in site.nodes if "Traceback" in node.journal()]


def test_cluster_of_fstab_takes_a_replacement(site: Site, show: Callable[[str], None]) -> None:
    nodes = site.boot(1, 2, 3)
    site.add_to_fstab(AUTO_OPTIONS, *nodes)
    boot_again(*nodes)
    wait_for_mount(*nodes)
    site.wait_for_members()
    with site.refuse_uploads():
        site.train(0)
        nodes[0].run(f"ckptfs wait /ckpt/run --until replicated --timeout {DEADLINE}")
        site.lose(nodes[0])
        lost_s = time.monotonic()
        (fresh,) = site.boot(1)
        site.add_to_fstab(AUTO_OPTIONS, fresh)
        fresh.wait_until_off()
        began_s = time.monotonic()
        boot_again(fresh)
        wait_for_mount(fresh)
        show(
            f"fstab, 1 of 3 nodes replaced: /ckpt is back {time.monotonic() - began_s:.0f} s "
            f"after its start (aim: 30 s), which was {began_s - lost_s:.0f} s after the loss"
        )
        site.train(1)
    site.wait_for_members()
    fresh.run(f"ckptfs wait /ckpt/run --timeout {DEADLINE}")
    assert site.stored("run/step_1") == site.stored("run/step_2") != set()


def test_cluster_with_tokens_survives_reboots(site: Site) -> None:
    assert AUTO in AT_BOOT
    nodes = site.boot(1, 2, 3)
    for node in nodes:
        site.follow_guide(node, block=AT_BOOT.replace(AUTO, TOKENS))
    for step, node in enumerate(nodes[:2], 1):  # one with new_cluster, and one with join
        reboot_after_save(site, node, step)
    site.shut_down_after_save(3)
    boot_again(*nodes)
    wait_for_mount(*nodes)
    site.train(3)


def test_cluster_that_was_mounted_by_hand_survives_a_reboot(site: Site) -> None:
    first, *others = nodes = site.boot(1, 2, 3)
    create = f"ckptfs mount /ckpt --new-cluster --token-file token {site.options}"
    join = "ckptfs mount /ckpt --join node-1 --token-file token"
    first.login(create)
    for node in others:
        node.login(f"scp node-1:token .; {join}")
    for node in nodes:
        node.login(
            "cd /ckpt; sleep infinity </dev/null >/dev/null 2>&1 &"
        )  # it keeps the mount busy
    site.shut_down_after_save(1)
    boot_again(*nodes)
    again = [node.start(f"ssh localhost {create if node is first else join}") for node in nodes]
    for process in again:
        output_of(process)
    site.train(1)


@pytest.mark.parametrize("options", ["nofail", "_netdev", "defaults"])
def test_mount_of_fstab_stores_its_files(site: Site, options: str) -> None:
    (node,) = site.boot(1)
    site.add_to_fstab(options, node)
    boot_again(node)
    wait_for_mount(node)
    site.shut_down_after_save(1)
    boot_again(node)
    wait_for_mount(node)
    site.train(1)


@pytest.mark.parametrize("user", ["root", "user"])
def test_mount_of_a_login_stores_its_files(site: Site, user: str) -> None:
    (node,) = site.boot(1)
    mount = f"ckptfs mount /ckpt {site.options}"
    node.run(
        f"chown {user} /ckpt; loginctl enable-linger user; echo user_allow_other > /etc/fuse.conf"
    )
    node.login(mount, user)
    site.shut_down_after_save(1)
    boot_again(node)
    node.login(mount, user)
    site.train(1)


@pytest.mark.parametrize(
    "command",
    ["umount /ckpt", "cd /; umount ckpt", "umount -at fuse.ckptfs", "systemctl stop ckpt.mount"],
)
def test_umount_waits_for_the_store(site: Site, command: str) -> None:
    (node,) = site.boot(1)
    node.login(f"mount -t fuse.ckptfs {site.durable} /ckpt -o s3_endpoint={site.proxy.url},_netdev")
    with site.refuse_uploads():
        node.run("mkdir /ckpt/run; echo weights > /ckpt/run/model.bin")
        umount = node.start(f"{command}; ! findmnt /ckpt")
        with pytest.raises(subprocess.TimeoutExpired):
            umount.wait(3)
    output_of(umount)
    assert site.stored("run") == {"model.bin"}
    node.run("while systemctl list-units --all | grep -q ' ckptfs-ckpt-'; do sleep 0.2; done")


def test_unit_waits_for_a_store_with_nofail(site: Site) -> None:
    (node,) = site.boot(1)
    (node.root / "etc/systemd/system/late.service").write_text(LATE)
    # the store is the top of that filesystem, so without it, ckptfs would find an empty directory
    node.run(f"""mkdir {SHARED}; echo '{SHARED_FSTAB}' >> /etc/fstab
        printf 'durable = "{SHARED}"\n[[rules]]\npath = "run"\npersist = "every 30m"\n' > /etc/ckptfs/ckpt.toml
        systemctl enable ckptfs@ckpt""")
    for step in (0, 2):
        node.begin_reboot()
        boot_again(node)
        wait_for_mount(node)
        site.train(step)
        site.train(step + 1)
        assert not (node.root / f"srv/run/step_{step + 2}/.metadata").exists()
    assert not os.listdir(node.root / SHARED.strip("/"))
    # the mount outlasts an outage of that filesystem, and its service has no mount namespace
    node.run(f"umount -l {SHARED}; systemctl start {SHARED}; systemctl is-active ckptfs@ckpt")
    node.run(f"systemctl stop ckptfs@ckpt {SHARED}; test -e /srv/run/step_4/.metadata")


def test_files_that_the_store_refuses_survive_a_reboot(site: Site) -> None:
    (node,) = site.boot(1)
    node.login(f"CKPTFS_UMOUNT_DRAIN_S=3 ckptfs mount /ckpt {site.options}")
    with site.refuse_uploads():
        node.run(
            "mkdir /ckpt/run; for number in $(seq 30); do echo weights > /ckpt/run/$number.bin; done"
        )
        node.begin_reboot()
        node.wait_until_off()
    node.power_on()
    node.wait_for_boot()
    named = re.findall(r"/ckpt: not durable: run/(\d+)\.bin", node.journal(-1))
    assert sorted(map(int, named)) == list(range(1, 31))
    node.login(f"ckptfs mount /ckpt {site.options} && ckptfs wait /ckpt/run")
    assert site.stored("run") == {f"{number}.bin" for number in range(1, 31)}


def main() -> int:
    os.environ[DIST_VARIABLE] = str(building.release())
    system_root()
    downloads.python_with_torch()
    with tempfile.TemporaryDirectory() as disks:
        os.environ[DISKS_VARIABLE] = disks
        return run_isolated(__file__)


if __name__ == "__main__":
    sys.exit(main())
