"""A team's machines and bucket, mounted as docs/mount-with-s3.md says, and the programs of an ordinary user."""

import contextlib
import json
import os
import pwd
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.platforms.training import programs
from tests.docs.test_s3_guide import Site
from tests.frameworks import lib
from tests.support import harness
from tests.support.services.rgw import Rgw
from tests.support.waiting import DEADLINE, PROGRAM_S, wait_until

USER = pwd.getpwnam("nobody")
AS_USER = "setpriv", f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups"
MOUNT = "ckptfs mount /ckpt --token-file token --mode 1777"
STORE = "--durable s3://my-bucket/team --s3-endpoint https://s3.example.com"
SETTINGS = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "DO_NOT_TRACK": "1",
    "DS_ACCELERATOR": "cpu",
    "MLFLOW_ALLOW_FILE_STORE": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",  # for all programs, because DeepSpeed imports MLflow
    "PATH": "/usr/bin:/bin",
    "PYTHONWARNINGS": "ignore",
}


class Program:
    """A running program of the user."""

    def __init__(self, command: Sequence[str | Path], log: Path, env: dict[str, str]) -> None:
        self._log = log
        with open(log, "wb") as output:
            self._process = lib.start(list(map(str, command)), output, cwd=log.parent, env=env)

    def wait_until(self, condition: Any, what: str) -> None:
        """Fails at once if the program ends first."""

        def is_met() -> bool:
            assert self._process.poll() is None, self._log.read_text()
            return condition()

        wait_until(is_met, what, 0.5, limit_s=PROGRAM_S)

    def finish(self) -> list[dict[str, Any]]:
        """Waits for a successful end. Returns the results of the ranks, in their order."""
        status = self._process.wait(PROGRAM_S)
        self.kill()
        text = self._log.read_text()
        assert status == 0, text
        results = [json.loads(line) for line in text.splitlines() if line.startswith('{"rank"')]
        return sorted(results, key=lambda result: result["rank"])

    def resumed_steps(self) -> list[int]:
        """Returns the step at which each rank began."""
        return list(map(int, re.findall(r"began at step (\d+)", self._log.read_text())))

    def kill(self) -> None:
        lib.kill_session(self._process)


class Team:
    """Nodes have the numbers 1 to 9. `home` is a plain directory of the user."""

    def __init__(self, base: Path, rgw: Rgw) -> None:
        self._base, self._rgw = base, rgw
        self._site = Site(base / "site", rgw)
        self._programs: list[Program] = []
        self.nodes: list[int] = []
        self.bucket = self._site.bucket
        self.home, self.python = base / "home", base / "python"
        self.home.mkdir()
        os.chown(self.home, USER.pw_uid, USER.pw_gid)
        # The user may have no access to the repository.
        shutil.copytree(Path(__file__).with_name("jobs"), base / "jobs")
        self.python.mkdir()
        subprocess.run(["mount", "-o", "bind,ro", programs.install(), self.python], check=True)

    def type(self, node: int, command: str) -> str:
        """Runs a command as root, with the names of the guide."""
        return self._site.type(f"node-{node}", command)

    def paths(self, name: str) -> list[Path]:
        """Returns the path of a name on each live node."""
        return [self._base / f"site/node-{node}/ckpt" / name for node in self.nodes]

    def create_cluster(self, nodes: Sequence[int], flags: str = "") -> None:
        self.type(nodes[0], "mkdir -p /ckpt")
        self.type(nodes[0], f"{MOUNT} --new-cluster {STORE} {flags}")
        self.nodes = [nodes[0]]
        self.join(nodes[1:])

    def join(self, nodes: Sequence[int]) -> None:
        """Adds nodes, and waits until the cluster would survive the loss of one."""
        known = self.nodes[0]
        self.type(known, "ckptfs token /ckpt --token-file token")
        for node in nodes:
            self.type(node, f"mkdir -p /ckpt && scp node-{known}:token .")
            self.type(node, f"{MOUNT} --join 10.0.0.{known}:9470")
            self.nodes.append(node)
        line = "etcd runs on " + ", ".join(f"node-{node}" for node in self.nodes) + "\n"
        wait_until(lambda: line in self.type(known, "ckptfs status /ckpt || :"), line, 1)

    def power_off(self, nodes: Sequence[int]) -> None:
        """Kills all processes of the nodes at once, and each job that uses one of them."""
        self._site.power_off([f"node-{node}" for node in nodes])
        self.nodes = [node for node in self.nodes if node not in nodes]

    def start(self, *arguments: str | Path | int, **variables: str) -> Program:
        """Starts `python ARGUMENTS` as the user. A first argument such as job.py names a file of `jobs`."""
        first, *others = map(str, arguments)
        script = self._base / "jobs" / first if first.endswith(".py") else first
        env = {"HOME": str(self.home), "USER": USER.pw_name, "TMPDIR": str(self.home)}
        env |= SETTINGS | lib.LOOPBACK | variables
        log = self.home / f"{len(self._programs)}.log"
        command = [*AS_USER, self.python / "bin/python", script, *others]
        self._programs.append(Program(command, log, env))
        return self._programs[-1]

    def aws(self, *arguments: str | Path) -> None:
        endpoint = "--endpoint-url", self._rgw.endpoint_url
        variables = self._rgw.credentials_env() | {"PYTHONPATH": str(self.python / "aws")}
        self.start("-m", "awscli", *endpoint, *arguments, **variables).finish()

    def stored(self, name: str) -> dict[str, bytes]:
        """Returns the objects below a directory of the mount, by their paths from there."""
        client, prefix = self._rgw.owner, f"team/{name}/"
        found = {}
        for entry in client.list_objects_v2(Bucket=self.bucket, Prefix=prefix).get("Contents", ()):
            with contextlib.suppress(client.exceptions.NoSuchKey):
                if not (key := entry["Key"]).endswith("/"):
                    body = client.get_object(Bucket=self.bucket, Key=key)["Body"]
                    found[key.removeprefix(prefix)] = body.read()
        return found

    def check_same_everywhere(self, name: str) -> dict[str, bytes]:
        """Checks that all nodes and the bucket have the same files in a directory. Returns these."""
        self.type(self.nodes[0], f"ckptfs wait /ckpt/{name} --timeout {DEADLINE}")
        first, *others = map(files_in, self.paths(name))
        assert all(files == first for files in others)
        wait_until(lambda: self.stored(name).keys() == first.keys(), "deletions in the bucket", 1)
        assert self.stored(name) == first
        return first

    def close(self) -> None:
        for program in self._programs:
            program.kill()
        self.power_off(range(1, 10))
        harness.detach(str(self.python))


def files_in(directory: Path) -> dict[str, bytes]:
    paths = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


@pytest.fixture
def team(rgw: Rgw) -> Iterator[Team]:
    mount = harness.Mount.prepare()
    with contextlib.closing(mount):
        with contextlib.closing(Team(mount.base, rgw)) as made:
            yield made
        logs = {path: path.read_text() for path in sorted(mount.base.glob("site/*/run/ckpt/log"))}
        for path, text in (*logs.items(), *((p, p.read_text()) for p in made.home.glob("*.log"))):
            print(f"--- {path}\n{text[-8000:]}")
        assert not any("Traceback" in text for text in logs.values())
