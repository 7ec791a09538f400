"""Follows docs/mount-with-s3.md against Ceph, and compares the output. `pytest -s` prints the whole transcript.

In a block fenced as console, `node-1# COMMAND` runs on that node. Each line below it must be in its output, apart from
numbers and units. The comment `<!-- power off: NODE... -->` kills all processes of those nodes.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.frameworks.lib import ENVIRONMENT
from tests.support import harness
from tests.support.forking import shell_commands
from tests.support.harness import REPO_ROOT
from tests.support.services.rgw import Rgw
from tests.support.waiting import PROGRAM_S, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.frameworks]

GUIDE = REPO_ROOT / "docs/mount-with-s3.md"
STEP = re.compile(
    r"^<!-- power off: (?P<dead>.*) -->$"
    r"|^(?P<node>node-\d)# (?P<command>.*)\n(?P<shown>(?:(?!node-\d#|```).*\n)*)",
    re.MULTILINE,
)
QUERIES = ("ckptfs status", "ckptfs ls")  # a reader would repeat these
ALICE, OLD_FILE = "7654321", "team/old-run/step-000005.pt"


def shape_of(line: str) -> str:
    """Removes sizes, times and ports, but keeps the numbers in names such as node-1 and step-000020.pt."""
    line = re.sub(r"(?<![\w-])\d[\d.]*(?: ?(?:[KMGT]i?B|B|ms|s|m)\b)?", "N", line)
    return re.sub(r"N(?: N)+", "N", " ".join(line.split()))


class Site:
    """The machines of the guide. Each is a directory below *base*, with its own mount, RAM and state."""

    def __init__(self, base: Path, rgw: Rgw) -> None:
        self._base = base
        self.bucket = rgw.new_bucket()
        self._real = {"my-bucket": self.bucket, "https://s3.example.com": rgw.endpoint_url}
        self._real["train.py"] = str(REPO_ROOT / "examples/train.py")
        self._real["alice"] = ALICE
        rgw.owner.put_object(Bucket=self.bucket, Key=OLD_FILE, Body=b"weights")
        (base / "bin").mkdir(parents=True)
        own = '--name ckpt --node "${HOME##*/}" --port 0 --listen 127.0.0.1 --state-dir ~/state'
        shell_commands.write_ckptfs(base / "bin/ckptfs", f'[ "$1" != mount ] || set -- "$@" {own}')
        shell_commands.write_python(base / "bin/python")
        self._env = os.environ | ENVIRONMENT | rgw.credentials_env()
        self._env |= {"PATH": f"{base}/bin:{os.environ['PATH']}", "CKPTFS_METRICS": "127.0.0.1:0"}

    def type(self, node: str, command: str) -> str:
        """Runs a command of the guide, and returns its output with the names of the guide."""
        home = self._base / node
        home.mkdir(exist_ok=True)
        line = re.sub(r"scp (node-\d):", r"cp -p ../\1/", command.replace("/ckpt", f"{home}/ckpt"))
        for shown, real in self._real.items():
            line = line.replace(shown, real)
        output = self._run(home, line)
        if command.startswith("ckptfs mount"):
            status = json.loads(self._run(home, f"ckptfs status {home}/ckpt --json"))
            self._real[f"10.0.0.{node[-1]}:9470"] = status["bootstrap"]["join"]
        for shown, real in self._real.items():
            output = output.replace(real, shown)
        return output.replace(f"{home}/ckpt", "/ckpt").replace(str(home), "/root")

    def _run(self, home: Path, line: str) -> str:
        path = self._base / "output"
        with open(path, "wb") as stream:
            status = subprocess.call(
                ["bash", "-c", line],
                cwd=home,
                env=self._env | {"HOME": str(home), "CKPTFS_RUN_DIR": f"{home}/run"},
                stdin=subprocess.DEVNULL,
                stdout=stream,
                stderr=stream,
                timeout=PROGRAM_S,
            )
        assert status == 0, f"{home.name}# {line}\n{path.read_text()}"
        return path.read_text()

    def check(self, node: str, command: str, shown: str) -> None:
        def matches() -> bool:
            output = self.type(node, command)
            print(f"{node}# {command}\n{output}", end="")
            shapes = set(map(shape_of, output.splitlines()))
            missing = [line for line in shown.splitlines() if shape_of(line) not in shapes]
            assert not missing or command.startswith(QUERIES), f"{command} does not print {missing}"
            return not missing

        if not matches():
            wait_until(matches, f"this output of {command}:\n{shown}", 1)

    def power_off(self, nodes: list[str]) -> None:
        homes = [str(self._base / node) for node in nodes]
        while pids := [pid for home in homes for pid in harness.pids_carrying(home)]:
            for number in (signal.SIGSTOP, signal.SIGKILL):
                for pid in pids:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, number)
        for line in reversed(Path("/proc/self/mounts").read_text().splitlines()):
            if (target := line.split()[1]).startswith(tuple(homes)):
                subprocess.run(["umount", "-l", target], check=False)


@pytest.fixture
def site(rgw: Rgw) -> Iterator[Site]:
    mount = harness.Mount.prepare()
    made = Site(mount.base / "site", rgw)
    yield made
    made.power_off([path.name for path in mount.base.glob("site/node-*")])
    mount.close()


@pytest.mark.parametrize("loss", ["power", pytest.param("umount", marks=pytest.mark.long)])
def test_guide_resumes_after_each_loss(site: Site, rgw: Rgw, loss: str) -> None:
    for step in STEP.finditer(GUIDE.read_text()):
        if step["dead"] and loss == "umount":  # the guide offers this in place of a power cut
            for node in step["dead"].split():
                site.check(node, "ckptfs umount /ckpt --force --discard", "")
        elif step["dead"]:
            site.power_off(step["dead"].split())
        else:
            site.check(step["node"], step["command"], step["shown"])
    listing = rgw.owner.list_objects_v2(Bucket=site.bucket, Prefix="team/run/step")
    keys = [entry["Key"] for entry in listing["Contents"]]
    assert keys == [f"team/run/step-{step:06d}.pt" for step in (30, 40, 50)]
    old_run = rgw.owner.head_object(Bucket=site.bucket, Key="team/old-run/")
    assert old_run["Metadata"]["ckptfs-uid"] == ALICE
    assert not rgw.owner.head_object(Bucket=site.bucket, Key=OLD_FILE)["Metadata"]  # no copy
