"""Installs ckptfs without root or a system compiler, and on a node without a network. Then runs a job and a cluster.

Run it with `python -m`, as root. Only the installations use the network.
"""

import os
import pwd
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.deploy.platforms.building import SOURCES, TIMEOUT_S
from tests.deploy.platforms.slurm import ISOLATION, NAMESPACES
from tests.support.harness import REPO_ROOT

ENVIRONMENT = "examples/deploy/environment.yml"
COMPILER = re.compile(r"(.*-)?(g?cc|[cg]\+\+|clang.*|c89|c99|cpp|as|ld.*|pkg-?conf.*)(-[\d.]+)?")
USER = pwd.getpwnam("nobody")
AS_USER = ("setpriv", f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups")
# The node gets a /dev/fuse with the usual mode, which a container may lack.
NODE = """mount -t tmpfs tmpfs /dev/shm; mknod -m 666 /dev/shm/fuse c 10 229; mount --bind /dev/shm/fuse /dev/fuse
exec "$@"
"""
# $1: the installation. Nothing of it is in PATH but a link to the command.
JOB = """set -x; cd "$(mktemp -d)"; export HOME=$PWD PATH=$PWD:$PATH; ln -s "$1/bin/ckptfs" .
mkdir store job a b
ckptfs doctor
run="ckptfs run --size 64MiB --durable $PWD/store --mountpoint $PWD/job --"
$run sh -ec 'mkdir $CKPTFS_DIR/step_1; echo weights > $CKPTFS_DIR/step_1/model.bin'
grep weights store/step_1/model.bin
$run sh -ec 'head -c 16M /dev/urandom > large; cp large $CKPTFS_DIR; cmp large $CKPTFS_DIR/large
  ckptfs status $CKPTFS_DIR --json | jq -e ".worker_restarts == 0"; rm $CKPTFS_DIR/large'
$run "$1/bin/python" -c 'import ckptfs; assert ckptfs.latest("job").numbers == (1,)'
"""
CLUSTER = """node="--size 64MiB --listen 127.0.0.1 --port 0 --token-file token"
ckptfs mount a --new-cluster --node a $node
ckptfs mount b --join "$(ckptfs status a --json | jq -r .bootstrap.join)" --node b $node
echo weights > a/model.bin
ckptfs wait a/model.bin --until replicated --timeout 2m
grep weights b/model.bin
ckptfs umount b --force --discard; ckptfs umount a --force --discard
"""


class Machine:
    """A home with a checkout, and a PATH without a compiler and without etcd, below *base*."""

    def __init__(self, base: Path, installer: str) -> None:
        base.chmod(0o755)
        self.home, programs = base / "home", base / "bin"
        self.checkout = self.home / "ckptfs"
        self.checkout.mkdir(parents=True)
        copy = ["rsync", "-aR", "--exclude=__pycache__", *SOURCES, ENVIRONMENT, self.checkout]
        subprocess.run(copy, cwd=REPO_ROOT, check=True)
        programs.mkdir()
        for path in (*Path("/usr/sbin").iterdir(), *Path("/usr/bin").iterdir()):
            if not COMPILER.fullmatch(path.name) and not path.name.startswith(("etcd", "python")):
                (programs / path.name).unlink(missing_ok=True)
                (programs / path.name).symlink_to(path)
        self.installer = shutil.copy(installer, base)  # it may be in root's home
        own = ("XDG_", "MAMBA_", "CONDA_", "CKPTFS_", "PYTHON")
        self._env = {name: value for name, value in os.environ.items() if not name.startswith(own)}
        self._env |= {"HOME": str(self.home), "PATH": str(programs), "TMPDIR": str(self.home)}

    def run(self, *command: str | Path) -> None:
        subprocess.run(command, cwd=self.checkout, env=self._env, check=True, timeout=TIMEOUT_S)

    def run_offline(self, *command: str | Path) -> None:
        """Runs a command in namespaces with only loopback, which end with it."""
        self.run(*NAMESPACES, "sh", "-c", ISOLATION, "-", "sh", "-ec", NODE, "-", *command)


def with_conda(machine: Machine) -> None:
    """The user has installed one of the libraries with `pip install --user` before."""
    for minor in (14, 15):
        info = machine.home / f".local/lib/python3.{minor}/site-packages/click-8.9.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text("Metadata-Version: 2.1\nName: click\nVersion: 8.9\n")
    machine.run("chown", "-R", f"{USER.pw_uid}:{USER.pw_gid}", machine.home)
    prefix, archive = machine.home / "ckptfs-env", machine.home / "ckptfs-env.tar"
    verb = ["create", "-y"] if machine.installer.endswith("mamba") else ["env", "create"]
    machine.run(*AS_USER, machine.installer, *verb, "-q", "-p", prefix, "-f", ENVIRONMENT)
    machine.run_offline(*AS_USER, "sh", "-ec", JOB + CLUSTER, "-", prefix)

    print("\n-- a copy of it, in another directory of a node without a network", flush=True)
    machine.run(*AS_USER, "tar", "-C", prefix, "-cf", archive, ".")
    shutil.rmtree(prefix)
    unpack = 'mkdir "$1"; tar -C "$1" -xf "$2"\n'
    machine.run_offline(
        *AS_USER, "sh", "-ec", unpack + JOB + CLUSTER, "-", machine.home / "copy", archive
    )


def with_wheels(machine: Machine) -> None:
    """Builds with a compiler and a network, and installs without. As root: others may not be able to run its Python."""
    wheels = machine.home / "wheels"
    build = [sys.executable, "-m", "pip", "wheel", "-q", "-w", wheels, machine.checkout]
    subprocess.run(build, check=True, timeout=TIMEOUT_S)
    install = '"$2" -m venv "$1"; "$1/bin/pip" --isolated install -q --no-index --find-links "$3" ckptfs\n'
    machine.run_offline(
        "sh", "-ec", install + JOB, "-", machine.home / "venv", sys.executable, wheels
    )


def main() -> None:
    installer = shutil.which("micromamba") or shutil.which("conda")
    if installer is None:
        sys.exit("cannot get Python from conda-forge: install micromamba or conda")
    with tempfile.TemporaryDirectory() as base:
        machine = Machine(Path(base), installer)
        print(f"\n-- {ENVIRONMENT}, as {USER.pw_name}", flush=True)
        with_conda(machine)
        print("\n-- wheels, on a node without a network", flush=True)
        with_wheels(machine)


if __name__ == "__main__":
    main()
