"""Builds a release, and installs its packages into a bare root of this machine's Debian, which has no Python.

Run it with `python -m`, as root. Only the build and apt use the network. Each test has its own overlay of the root, in
namespaces that end with the run. Jobs with torch run outside of the root, and share /mnt with it.
"""

import contextlib
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from mount import VERSION
from tests.deploy.platforms import building, downloads
from tests.deploy.platforms.building import TIMEOUT_S
from tests.deploy.platforms.slurm import run_isolated
from tests.support.harness import REPO_ROOT
from tests.support.waiting import wait_until
from tests.upgrade.installing import PREVIOUS
from tests.upgrade.test_restart import job

ROOT_VARIABLE = "CKPTFS_TEST_ROOT"
NEXT_VERSION = f"{VERSION}.1"
ENV = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "DEBIAN_FRONTEND": "noninteractive"}
# $1: the lower root
OVERLAY = """mkdir upper work root
mount -t overlay -o "lowerdir=$1,upperdir=$PWD/upper,workdir=$PWD/work" overlay root
mount -t proc proc root/proc; mount -t tmpfs -o mode=755 run root/run; mount -t tmpfs shm root/dev/shm
mknod -m 666 root/dev/fuse c 10 229; ln -sf /proc/self/mounts root/etc/mtab
mount -t tmpfs -o mode=755 --make-shared mnt /mnt; mount --bind /mnt root/mnt
"""
REPACK = f"""dpkg-deb --raw-extract /dist/*.deb /tmp/next; cd /tmp/next
sed -i 's/{VERSION}/{NEXT_VERSION}/' DEBIAN/control DEBIAN/postinst usr/*/*/lib/*/site-packages/ckptfs/mount/__init__.py
dpkg-deb -Znone --build . /tmp/next.deb
"""
CONFIGURE = "/var/lib/dpkg/info/ckptfs.postinst configure"
MOUNT = SimpleNamespace(path=Path("/mnt/a"))
NODE = "--size 64MiB --listen 127.0.0.1 --port 0 --token-file /tmp/token"
ONE_JOB = """cd "$(mktemp -d)"; export HOME=$PWD; mkdir store job
run="ckptfs run --size 64MiB --durable $PWD/store --mountpoint $PWD/job --"
$run sh -ec "mkdir job/step_1; echo weights > job/step_1/model.bin"
$run cat job/step_1/model.bin
"""


class Root:
    def __init__(self, path: Path) -> None:
        self.path = path

    def run(self, script: str, *, user: str = "root", fails: bool = False) -> str:
        """Returns the output and the errors of a script."""
        done = subprocess.run(
            ["chroot", f"--userspec={user}", self.path, "sh", "-ec", script],
            env=ENV,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert bool(done.returncode) == fails, done.stdout
        return done.stdout


@contextlib.contextmanager
def overlay(lower: Path | str, directory: Path) -> Iterator[Root]:
    subprocess.run(["sh", "-ec", OVERLAY, "-", lower], cwd=directory, check=True)
    yield Root(directory / "root")
    subprocess.run(["umount", "--lazy", directory / "root", "/mnt"], check=True)


@pytest.fixture
def root(tmp_path: Path) -> Iterator[Root]:
    with overlay(os.environ[ROOT_VARIABLE], tmp_path) as root:
        yield root


def run_quickstart(root: Root, tmp_path: Path) -> None:
    """Kills a job of three nodes in a save, and later its node. It must reach the loss of an undisturbed run."""
    root.run("command -v cc || command -v python3 || command -v etcd", fails=True)
    root.run("ckptfs doctor")
    command = tmp_path / "bin/ckptfs"
    command.parent.mkdir()
    command.write_text(f'#!/bin/sh\nexec chroot {root.path} /usr/bin/ckptfs "$@"\n')
    command.chmod(0o755)
    env = ENV | {"QUICKSTART_DAEMON_VENV": tmp_path, "QUICKSTART_TRAIN_VENV": sys.prefix}
    subprocess.run([REPO_ROOT / "examples/quickstart.sh"], env=env, check=True)


def test_job_resumes_after_its_crash_and_that_of_its_node(root, tmp_path):
    run_quickstart(root, tmp_path)


def test_package_is_upgraded_under_a_job(root):
    root.run(REPACK)
    created = root.run(
        f"mkdir /mnt/a /mnt/b /store; ckptfs mount /mnt/a --new-cluster --node a --durable /store {NODE}"
    )
    join = re.search(r"--join \S+", created)[0]
    root.run(f"ckptfs mount /mnt/b {join} --node b {NODE}")
    a, b = (SimpleNamespace(path=Path("/mnt", name)) for name in "ab")
    root.run("mkdir /pod; mount --bind /mnt/a /pod")
    with job(a, b, "one"), job(b, a, "two"):
        advice = re.findall("ckptfs restart .*", root.run("apt-get install -y /tmp/next.deb"))
        assert advice == ["ckptfs restart /mnt/a", "ckptfs restart /mnt/b"]
        assert NEXT_VERSION not in root.run("ckptfs nodes /mnt/a --json")
        root.run("\n".join(advice))
        wait_until(
            lambda: root.run("ckptfs nodes /mnt/a --json").count(NEXT_VERSION) == 2, "the upgrade"
        )
    root.run("ckptfs wait /mnt/a --timeout 2m; diff -r /mnt/b/one /store/one")
    assert "Traceback" not in root.run("cat /run/ckptfs/*/log")
    assert "downgrade" in root.run(f"umount /pod; {CONFIGURE} {NEXT_VERSION}.1")
    root.run("for node in b a; do ckptfs umount /mnt/$node --force --discard; done")


def kill_worker(root: Root, ckptfs: str = "ckptfs") -> None:
    """Kills the worker of /mnt/a, and waits for the next one."""

    def worker_pid() -> int:
        return json.loads(root.run(f"{ckptfs} status /mnt/a --json"))["worker_pid"]

    os.kill(killed := worker_pid(), signal.SIGKILL)
    root.run("touch /mnt/a/served")
    assert worker_pid() != killed


@pytest.mark.parametrize("package", ["deb", "rpm"])
def test_package_with_another_python_waits_for_the_umount(root, package):
    if package == "rpm":
        install_rpm(root)
    install, verify = {
        "deb": ("dpkg --install", "dpkg --verify ckptfs"),
        "rpm": ("rpm --upgrade --force --nodeps", "rpm --verify --nodeps ckptfs"),
    }[package]
    upgrade, listing = f"{install} /dist/*.{package}", "find /usr -path '*ckptfs*' | sort"
    new_files = root.run(listing)
    root.run(f"{install} /previous/*.{package}; test -L /usr/lib/ckptfs/lib/python3.14")
    root.run("mkdir /mnt/a; ckptfs mount /mnt/a --size 64MiB; head -c 20M /dev/urandom > /model")
    root.run("cp /model /mnt/a")
    old_files = root.run(listing)
    with job(MOUNT, MOUNT, "run"):
        (line,) = re.findall("^ckptfs: .*", root.run(upgrade, fails=True), re.M)
        assert "Python 3.13 with 3.15" in line and "ckptfs umount" in line
        assert root.run(listing) == old_files and root.run(verify) == ""
        for _ in range(2):
            kill_worker(root)
    root.run(f"ckptfs umount /mnt/a; {upgrade}")
    assert root.run(listing) == new_files and root.run(verify) == ""
    root.run("ckptfs mount /mnt/a --size 64MiB; cmp /model /mnt/a/model")
    root.run("ckptfs umount /mnt/a --discard")


def test_package_with_another_python_waits_for_ckptfs_run(root):
    root.run("dpkg --install /previous/*.deb; mkdir /mnt/a /store")
    script = "! dpkg --install /dist/*.deb && echo weights > /mnt/a/model"
    run = f"ckptfs run --size 64MiB --durable /store --mountpoint /mnt/a -- sh -c '{script}'"
    assert "Python 3.13 with 3.15" in root.run(run)
    root.run("grep weights /store/model; dpkg --install /dist/*.deb")


def install_rpm(root: Root) -> None:
    # rpm does not know the packages of dpkg
    root.run("""apt-get purge -y ckptfs; apt-get install -y --no-install-recommends rpm
        rpm --install --nodeps /dist/*.rpm""")


def test_rpm_is_replaced_but_not_removed_under_a_job(root):
    install_rpm(root)
    root.run("mkdir /mnt/a; mount -t fuse.ckptfs ckptfs /mnt/a -o size=64MiB")
    with job(MOUNT, MOUNT, "run"):
        assert "while a mount uses it" in root.run("rpm --erase ckptfs", fails=True)
        root.run(
            re.search("ckptfs restart .*", root.run("rpm --reinstall --nodeps /dist/*.rpm"))[0]
        )
    root.run("ckptfs umount /mnt/a --discard; rpm --verify --nodeps ckptfs; rpm --erase ckptfs")
    assert root.run("find /etc /usr -path '*ckptfs*'") == ""


@pytest.mark.parametrize("package", ["deb", "rpm"])
def test_shells_complete_commands(root, package):
    if package == "rpm":
        install_rpm(root)
    tab = """source /usr/share/bash-completion/completions/ckptfs; COMP_WORDS=(ckptfs doc) COMP_CWORD=1
        _ckptfs_completion ckptfs; echo $COMPREPLY"""
    assert root.run(f"bash -c '{tab}'") == "doctor\n"
    root.run(
        "cd /usr/share; grep zsh_complete zsh/*/_ckptfs; grep fish_complete fish/*/ckptfs.fish"
    )


def test_package_is_removed_only_without_a_mount(root):
    root.run(
        "mkdir /ckpt; mount -t fuse.ckptfs ckptfs /ckpt -o size=64MiB; echo weights > /ckpt/model"
    )
    assert "while a mount uses it" in root.run("apt-get remove -y ckptfs", fails=True)
    root.run("ckptfs restart /ckpt; grep weights /ckpt/model; ckptfs umount /ckpt")
    root.run("cp /usr/share/ckptfs/ckpt.toml /etc/ckptfs")
    subprocess.run(["systemctl", f"--root={root.path}", "enable", "ckptfs@ckpt"], check=True)
    assert root.run("dpkg --verify ckptfs") == ""
    root.run(re.search("to erase them: (.*)", root.run("apt-get purge -y ckptfs"))[1])
    assert "/run/ckptfs" not in root.run("cat /proc/mounts")
    left = root.run("find /etc /usr /var -path '*ckptfs*'")
    assert left.split() == ["/etc/ckptfs", "/etc/ckptfs/ckpt.toml"]


def test_commands_of_the_unit_work(root):
    unit = (root.path / "usr/lib/systemd/system/ckptfs@.service").read_text()
    commands = dict(
        re.findall(r"^Exec(\w+)=(.*)", unit.replace("%f", "/mnt").replace("%i", "mnt"), re.M)
    )
    root.run(f"""sed 's/50%/64MiB/' /usr/share/ckptfs/ckpt.toml > /etc/ckptfs/mnt.toml
        {commands["Start"]} &
        until findmnt -t fuse.ckptfs /mnt; do kill -0 $!; sleep 0.1; done
        echo weights > /mnt/model
        {commands["Reload"]}; kill $!; wait $!""")


def test_users_without_root_run_jobs(root):
    assert "weights" in root.run(ONE_JOB, user="nobody").splitlines()


def test_package_warns_of_an_installation_that_hides_it(root):
    assert root.run(f"ln -s /usr/bin/ckptfs /usr/local/bin; {CONFIGURE}") == ""
    assert "hides this one" in root.run(f"ln -sf /bin/true /usr/local/bin/ckptfs; {CONFIGURE}")
    no_deps = "cp --remove-destination /usr/bin/ckptfs /usr/local/bin"
    assert root.run(f"{no_deps}; {CONFIGURE}") == ""
    shutil.copy(
        REPO_ROOT / "examples/deploy/systemd/ckptfs@.service", root.path / "etc/systemd/system"
    )
    assert "hides the unit" in root.run(CONFIGURE)


def test_needrestart_leaves_only_our_unit_alone(root):
    program = """do "/etc/needrestart/conf.d/ckptfs.conf"; ($pattern, $restart) = %{$nrconf{override_rc}};
        print "$_ $restart" for grep /$pattern/, @ARGV"""
    assert root.run(f"perl -e '{program}' ckptfs@a.service etcd.service") == "ckptfs@a.service 0"


def test_job_with_an_older_python_keeps_its_wheel(root):
    """That wheel calls the command of the package."""
    active = "export PATH=/training/bin:$PATH\n"
    install = active + "python -m pip install --no-deps"
    refusal = root.run(f"{install} /usr/share/ckptfs/ckptfs-*.whl", fails=True)
    assert "requires a different Python" in refusal
    root.run(f"{install} /previous/wheels/*.whl")
    assert root.run(active + "command -v ckptfs") == "/training/bin/ckptfs\n"
    program = "import ckptfs as c; c.persist('job', wait=True); "
    program += "print(c.checkpoints('job')[0].numbers, c.latest('job').tier)"
    output = root.run(f'{active}{ONE_JOB}$run python3.10 -c "{program}"')
    assert {"weights", "(1,) durable"} <= set(output.splitlines())


def test_all_that_is_bundled_has_its_licence(root):
    text = (root.path / "usr/share/doc/ckptfs/copyright").read_text()
    names = set(re.findall(r"^==== (\w+)-", text, re.M))
    libraries = root.path.glob("usr/lib/ckptfs/lib/*/site-packages/*.dist-info")
    assert names > {library.name.split("-")[0] for library in libraries} > {"pyfuse3"}
    assert names > {"python", "etcd", "libfuse3", "openssl", "libgcc"}
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in text.split("==== libfuse3")[1].split("\n==== ")[0]


def install_package(dist: Path, path: Path) -> None:
    """Creates the root. It also gets the release in /dist, the last one in /previous, and Python 3.10 in /training."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    bare = downloads.bare_debian(suite)
    python = downloads.cached(
        "python3.10", lambda into: downloads.conda(into, "python=3.10", "pip")
    )
    contents = {"": bare, "dist": dist, "previous": building.release(PREVIOUS), "training": python}
    for name, source in contents.items():
        subprocess.run(["cp", "-a", source, path / name], check=True)
    for name in ("hosts", "resolv.conf"):
        shutil.copy(f"/etc/{name}", path / "etc")
    # policy-rc.d keeps apt from starting Debian's own etcd
    Root(
        path
    ).run("""printf '#!/bin/sh\nexit 101' > /usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
        echo force-unsafe-io > /etc/dpkg/dpkg.cfg.d/no-fsync
        cd /dist; sha256sum --check SHA256SUMS; apt-get update; apt-get install -y ./ckptfs_*.deb
        apt-get install -y --download-only --no-install-recommends rpm""")


def main() -> int:
    with tempfile.TemporaryDirectory() as base:
        install_package(building.release(), Path(base, "root"))
        os.environ[ROOT_VARIABLE] = f"{base}/root"
        return run_isolated(__file__)


if __name__ == "__main__":
    sys.exit(main())
