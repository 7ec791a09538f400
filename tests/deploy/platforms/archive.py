"""Runs the archive from a read-only directory, without a network: in a bare Debian 11, and with glibc 2.17.

Run it with `python -m`, as root.
"""

import os
import re
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.platforms import building, downloads
from tests.deploy.platforms.release import (
    ENV,
    MOUNT,
    NODE,
    ONE_JOB,
    Root,
    kill_worker,
    overlay,
    run_quickstart,
)
from tests.deploy.platforms.slurm import run_isolated
from tests.replicator.writeback.test_killed import S3
from tests.support.harness import REPO_ROOT
from tests.support.services.certificates import CERTIFICATE, server_context
from tests.support.services.fault_proxy import FaultProxy
from tests.upgrade.installing import PREVIOUS
from tests.upgrade.test_restart import job

# $1: the unpacked archive
SHARE = (
    """mkdir "my tools"; mount -o bind,ro "$1" "my tools"; ln -s "/my tools/bin/ckptfs" usr/bin"""
)
OLD_ROOT = """mkdir -p dev/shm etc mnt proc run tmp usr/bin; ln -s usr/bin bin
cp -aH conda/*/sysroot/lib64 .; cp debian/bin/busybox bin; rm -r conda debian
mknod -m 666 dev/null c 1 3; mknod -m 666 dev/urandom c 1 9; echo root:x:0:0::/tmp:/bin/sh > etc/passwd
chroot . /bin/busybox --install -s /bin
"""


def debian_11() -> Path:
    return downloads.bare_debian("bullseye")


def glibc_2_17() -> Path:
    """Returns a root with only the glibc of CentOS 7, and a static busybox."""

    def create(directory: Path) -> None:
        machine = os.uname().machine
        platform, architecture = ("64", "amd64") if machine == "x86_64" else (machine, "arm64")
        downloads.conda(directory / "conda", f"sysroot_linux-{platform}=2.17")
        downloads.debian(directory / "debian", "bookworm", architecture, "busybox-static")
        subprocess.run(["sh", "-ec", OLD_ROOT], cwd=directory, check=True)

    return downloads.cached("glibc2.17-root", create, OLD_ROOT)


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return building.unpack_archive(tmp_path_factory.mktemp("archive"))


@pytest.fixture(params=[debian_11, glibc_2_17])
def root(request: pytest.FixtureRequest, unpacked: Path, tmp_path: Path) -> Iterator[Root]:
    with overlay(request.param(), tmp_path) as root:
        subprocess.run(["sh", "-ec", SHARE, "-", unpacked], cwd=root.path, check=True)
        yield root


def test_job_resumes_after_its_crash_and_that_of_its_node(root, tmp_path):
    run_quickstart(root, tmp_path)


@pytest.mark.parametrize(
    ("directory", "prepare"),
    [
        pytest.param("/srv", "", id="beside"),
        pytest.param("/opt", "", id="over"),
        pytest.param("/opt", "mv /opt/ckptfs /opt/old", id="moved"),
        pytest.param("/opt", "rm -r /opt/ckptfs", id="deleted"),
    ],
)
def test_archive_with_another_python_needs_a_new_mount(directory, prepare, tmp_path):
    ckptfs = f"{directory}/ckptfs/bin/ckptfs"
    with overlay(debian_11(), tmp_path) as root:
        building.unpack_archive(root.path / "opt", PREVIOUS)
        root.run("""mkdir /mnt/a; /opt/ckptfs/bin/ckptfs mount /mnt/a --size 64MiB
            head -c 20M /dev/urandom > /model; cp /model /mnt/a""")
        with job(MOUNT, MOUNT, "run"):
            root.run(prepare)
            building.unpack_archive(Path(f"{root.path}{directory}"))
            (line,) = root.run(f"{ckptfs} restart /mnt/a", fails=True).splitlines()
            assert "unmount and mount again" in line
            kill_worker(root, ckptfs)
        files = root.run("cd /mnt/a; find . -type f -exec md5sum {} + | sort")
        root.run(f"{ckptfs} umount /mnt/a; {ckptfs} mount /mnt/a --size 64MiB")
        assert root.run("cd /mnt/a; find . -type f -exec md5sum {} + | sort") == files
        root.run(f"cmp /model /mnt/a/model; {ckptfs} restart /mnt/a")
        root.run(f"{ckptfs} umount /mnt/a --discard")


def test_user_runs_the_demonstration_and_the_benchmark(root):
    root.run("chmod 1777 /tmp; ! command -v python3")
    script = "'/my tools/demo'; ckptfs bench /tmp --size-mib 8 --rounds 1; find /tmp /dev/shm -user 4001 -type f"
    # the kernel refuses user namespaces in a plain chroot
    enter = 'mount --move . /; exec chroot --userspec=4001:4001 . sh -ec "$1"'
    command = ["unshare", "--mount", "sh", "-ec", enter, "-", script]
    output = subprocess.check_output(
        command, cwd=root.path, env=ENV, text=True, timeout=building.TIMEOUT_S
    )
    without, with_prefix = output.split("2. With ckptfs")
    assert "cannot load" in without and "resumed from step 200" in with_prefix
    assert output.splitlines()[-1].startswith("verdict: ")


def test_store_is_trusted_by_the_machines_certificates(root, rgw):
    store = S3(rgw)
    with FaultProxy(rgw.port, tls=server_context()) as proxy:
        variables = store.environment | {
            "CKPTFS_S3_ENDPOINT_URL": proxy.url,
            "CKPTFS_S3_REQUEST_CHECKSUM_CALCULATION": "when_required",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        run = " ".join(f"{name}='{value}'" for name, value in variables.items())
        run += f" ckptfs run --size 256MiB --mountpoint /mnt/job {' '.join(store.options)} --"
        root.run("mkdir -p /mnt/job /etc/pki/tls/certs; head -c 70000000 /dev/urandom > /model")
        assert "CERTIFICATE_VERIFY_FAILED" in root.run(f"{run} true", fails=True)
        (root.path / "etc/pki/tls/certs/ca-bundle.crt").write_text(CERTIFICATE)
        root.run(f"{run} cp /model /mnt/job; {run} cmp /model /mnt/job/model")


def test_libraries_of_the_job_do_not_replace_ours(root, unpacked):
    names = " ".join(library.name for library in unpacked.glob("lib/*.so*"))
    root.run(f"mkdir /own /mnt/a; for name in {names} json.py; do echo broken > /own/$name; done")
    variables = "export LD_LIBRARY_PATH=/own PYTHONPATH=/own PYTHONHOME=/own\n"
    assert "weights" in root.run(variables + ONE_JOB).splitlines()
    root.run(
        f"{variables}ckptfs mount /mnt/a --new-cluster {NODE}; ckptfs umount /mnt/a --force --discard"
    )


def test_library_of_the_direct_lane_finds_all_its_symbols(root, unpacked):
    (library,) = unpacked.rglob("libckptfs-direct.so")
    shutil.copy(library, root.path)
    program = "import ctypes; print(bool(ctypes.CDLL(None).ckptfs_direct_bytes))"
    python = f"LD_BIND_NOW=1 LD_PRELOAD=/{library.name} '/my tools/libexec/python3'"
    assert root.run(f"{python} -c '{program}'") == "True\n"


def test_path_of_the_build_is_not_used(unpacked):
    """Any user could create it again, and OpenSSL would load a configuration from there."""
    libcrypto = next(unpacked.glob("lib/libcrypto.so*")).read_bytes()
    assert re.search(rb'OPENSSLDIR: "(.*?)"', libcrypto)[1] == b"/usr/lib/ckptfs/ssl"
    assert subprocess.call(["grep", "-rlE", r"/tmp\.\w{10}/", unpacked]) == 1


def test_imports_open_no_module_and_tracebacks_have_lines(unpacked):
    program = """import sys
sys.addaudithook(lambda event, details: event == "open" and print(details[0]))
import ckptfs
sys.path.insert(0, ckptfs.PACKAGES)
import boto3, fs.storage.options, mount.daemon.worker
print("imported")
ckptfs.__version__  # loads one module by its path
fs.storage.options.parse_url("ftp://host")"""
    command = [unpacked / "libexec/python3", "-I", "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    opened, _ = done.stdout.split("imported\n")
    assert not re.findall(r".*\.pyc?$", opened, re.M)
    assert re.search(rf'"{unpacked}/.*/options.py", line .*\n +raise ', done.stderr), done.stderr


def test_archive_hides_no_program_of_the_job(unpacked):
    assert os.listdir(unpacked / "bin") == ["ckptfs"]


def test_build_refuses_a_binary_for_a_newer_glibc(unpacked):
    check_binary = runpy.run_path(REPO_ROOT / "examples/deploy/bundle.py")["check_binary"]
    assert check_binary(next(unpacked.glob("lib/libssl.so*")), "2.17") == ["libcrypto.so.3"]
    with pytest.raises(SystemExit, match="needs GLIBC_"):
        check_binary(debian_11() / "bin/ls", "2.17")


if __name__ == "__main__":
    for prepare in (building.release, debian_11, glibc_2_17):
        prepare()
    building.release(PREVIOUS)
    sys.exit(run_isolated(__file__))
