"""The README's cluster as a service: the commands of the unit, with the example's configuration."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.support import harness
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.long]

SYSTEMD = harness.REPO_ROOT / "examples/deploy/systemd"
UNIT = (SYSTEMD / "ckptfs@.service").read_text()
NOBODY = 65534


def configure(node, token, line):
    example = (SYSTEMD / "ckpt.toml").read_text()
    (node.mount.base / "ckpt.toml").write_text(f'{example}token_file = "{token}"\n{line}\n')


def start(*nodes):
    """Starts the unit on all nodes at once."""
    services = []
    for node in nodes:
        command = re.search(r"^ExecStart=\S+ (.*)", UNIT, re.MULTILINE)[1]
        command = command.replace("/etc/ckptfs/%i", f"{node.mount.base}/ckpt")
        words = [*command.replace("%f", str(node.path)).split(), *node.options]
        words.remove("--json")
        services.append(
            subprocess.Popen([sys.executable, "-m", "mount.cli.main", *words], env=node.mount.env)
        )
    for node, service in zip(nodes, services, strict=True):
        wait_until(lambda n=node, s=service: n.mount.answers() or s.poll(), "the mount")
        assert service.poll() is None
    return services


def test_service_admits_users_and_returns_after_a_reboot(node, tmp_path):
    first, *others = nodes = node("a"), node("b"), node("c")
    token, store = tmp_path / "token", tmp_path / "store"
    store.mkdir()
    configure(first, token, f'new_cluster = true\ndurable = "{store}"')
    services = start(first)
    wait_until(token.exists, "the token")
    for other in others:
        configure(other, token, f'join = "{first.agent()["join"]}"')
    services += start(*others)
    first.wait_for_members("abc")
    subprocess.run(["sh", "-c", "echo 1 > a.pt"], cwd=others[0].path, user=NOBODY, check=True)
    first.mount.cli("wait", str(first.path))
    first.mount.cli("token", str(first.path), "--revoke")

    for one, service in zip(nodes, services, strict=True):
        one.kill()
        service.wait()
        for mountpoint, _ in harness.mounts_under(one.mount.run_dir):
            harness.detach(mountpoint)
        shutil.rmtree(one.mount.run_dir)
    services = start(*nodes)
    subprocess.run(["cp", "a.pt", "b.pt"], cwd=others[1].path, user=NOBODY, check=True)
    assert (first.path / "b.pt").read_text() == "1\n"

    others[1].kill()
    wait_until(
        lambda: re.search(
            r"^c .* dead for", first.mount.cli("nodes", str(first.path)).stdout, re.M
        ),
        "the dead node in the list",
        1.0,
    )
    for service in services:
        service.kill()
        service.wait()
