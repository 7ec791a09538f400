"""Runs pytest on another kernel, in qemu with software emulation, without a network or a disk.

The guest has Debian 14's Python and a copy of the repository in RAM. Its clock counts instructions, so that slow
emulation causes no timeouts.
"""

import functools
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from fs.fuse.library import LIBRARY, STRICT, compile_library
from tests.deploy.platforms import building, downloads, small_kernel
from tests.fs.direct import lib as direct_lane
from tests.support.harness import REPO_ROOT

GUEST_SUITE, PYTHON = "forky", "3.14"
TIMEOUT_S = 1800
PASSED = "guest: tests passed"
INIT = """#!/bin/sh
export PATH=/usr/bin:/usr/sbin LANG=C.UTF-8 HOME=/tmp CI=true {prebuilt}=/repo
busybox mount -t proc proc /proc
busybox mount -t sysfs sys /sys
busybox mount -t devtmpfs dev /dev
busybox mount -t tmpfs tmp /tmp
busybox mount -t cgroup2 cgroup /sys/fs/cgroup && echo +memory > /sys/fs/cgroup/cgroup.subtree_control
ln -s /proc/self/fd /dev/fd
busybox ip link set lo up
for module in {modules}; do for file in /modules/$module.ko*; do [ ! -e $file ] || busybox insmod $file; done; done
mkdir /dev/shm; busybox mount -t tmpfs shm /dev/shm; chmod 666 /dev/fuse
platform="Linux $(uname -rm), pages of $(python3 -Sc 'import mmap; print(mmap.PAGESIZE)') bytes"
echo "$platform"
cd /repo
case "$platform" in *"{expected}"*) python3 -m pytest {arguments} && echo "{passed}" ;; esac
busybox reboot -f
"""


class Machine(NamedTuple):
    """A kernel package of Debian. *expected*: text that the guest's description of itself must contain."""

    suite: str
    architecture: str
    kernel: str
    cpu: str
    qemu_options: str
    console: str
    expected: str
    packages: str = ""
    modules: str = "fuse"  # in the order of their dependencies
    option: str = ""  # boots a kernel that is built with it, in place of the package's


LINUX_6_1 = Machine(
    "bookworm", "amd64", "linux-image-amd64", "x86_64", "-cpu Nehalem", "ttyS0", "Linux 6.1."
)
LINUX_5_10 = LINUX_6_1._replace(suite="bullseye", expected="Linux 5.10.")
LINUX_6_1_WITH_NFS = LINUX_6_1._replace(
    packages="nfs-kernel-server fuse3",
    modules="fuse sunrpc grace lockd nfs_acl auth_rpcgss nfsd netfs fscache nfs dns_resolver nfsv4",
)
LINUX_6_12 = Machine(
    "trixie", "amd64", "linux-image-amd64", "x86_64", "-cpu Nehalem", "ttyS0", "Linux 6.12."
)
PAGES_16K = Machine(
    "trixie", "arm64", "linux-image-arm64-16k", "aarch64", "-M virt -cpu neoverse-n1", "ttyAMA0", "of 16384 bytes"
)  # fmt: skip
PAGES_64K = PAGES_16K._replace(option="ARM64_64K_PAGES", expected="of 65536 bytes")


def run_tests(
    machine: Machine, arguments: Sequence[str], compiler: Path, *, has_archive: bool = False
) -> bool:
    """Boots, runs pytest, and returns whether it passed. *compiler*: the guest's version of Python, for this host."""
    system = downloads.cached(
        "-".join([machine.suite, machine.kernel, *machine.packages.split()]),
        functools.partial(_build_system, machine, compiler),
        f"{GUEST_SUITE} {downloads.libraries()}",
    )
    kernel = (
        small_kernel.build(machine.suite, machine.option) if machine.option else system / "kernel"
    )
    with tempfile.TemporaryDirectory() as temporary:
        root, initrd = Path(temporary, "root"), Path(temporary, "initrd")
        shutil.copytree(
            REPO_ROOT, root / "repo", ignore=shutil.ignore_patterns(".*", "__pycache__", "dist")
        )
        _compile_libraries(machine, root / "repo")
        if has_archive:
            building.unpack_archive(root / "repo")
        words = shlex.join(["--color=no", "--assert=plain", *arguments])
        (root / "init").write_text(
            INIT.format(
                arguments=words,
                expected=machine.expected,
                modules=machine.modules,
                passed=PASSED,
                prebuilt=direct_lane.PREBUILT_VARIABLE,
            )
        )
        (root / "init").chmod(0o755)
        shutil.copy(system / "initrd", initrd)
        _append(root, initrd, compiler)
        command = [
            *("timeout", "--foreground", str(TIMEOUT_S), f"qemu-system-{machine.cpu}"),
            *machine.qemu_options.split(),
            *"-accel tcg -icount shift=0,sleep=off -m 3072 -no-reboot".split(),
            *"-nodefaults -nic none -display none -serial stdio".split(),
            *("-kernel", str(kernel), "-initrd", str(initrd), "-append"),
            f"console={machine.console} quiet panic=-1 mitigations=off cryptomgr.notests norandmaps",
        ]
        has_passed = False
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, errors="replace"
        ) as qemu:
            for line in qemu.stdout:
                print(line, end="", flush=True)
                has_passed |= line.strip() == PASSED
        return has_passed


def _compile_libraries(machine: Machine, repository: Path) -> None:
    """Builds the library of the direct lane for the guest, and the variants that its tests load."""
    with mock.patch.dict(os.environ, CC=f"{machine.cpu}-linux-gnu-gcc"):
        compile_library(repository / LIBRARY.relative_to(REPO_ROOT), *STRICT)
        for name in direct_lane.BUILDS:
            direct_lane.build(repository, name)


def _build_system(machine: Machine, compiler: Path, system: Path) -> None:
    """Creates the files `kernel` and `initrd` in *system*."""
    root, kernel = system / "root", system / "package"
    system.mkdir()
    downloads.debian(kernel, machine.suite, machine.architecture, machine.kernel, only="linux-*")
    packages = f"python3-pyfuse3 coreutils dash busybox {machine.packages}".split()
    downloads.debian(root, GUEST_SUITE, machine.architecture, *packages)
    for name in ("proc", "sys", "dev", "tmp", "run", "modules"):
        (root / name).mkdir(exist_ok=True)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    (root / "etc/passwd").write_text("root:x:0:0::/tmp:/bin/sh\n")
    shutil.copy(next(kernel.glob("boot/vmlinuz*")), system / "kernel")
    for name in machine.modules.split():
        for module in kernel.rglob(f"{name}.ko*"):
            shutil.copy(module, root / "modules")
    wheels = [name for name in downloads.libraries() if not name.startswith("pyfuse3")]
    options = [f"--platform=manylinux{tag}_{machine.cpu}" for tag in ("2014", "_2_28")]
    options += [f"--python-version={PYTHON}", "--only-binary=:all:", "--no-compile"]
    options += [f"--target={root}/usr/local/lib/python{PYTHON}/dist-packages"]
    subprocess.run([sys.executable, *downloads.PIP_INSTALL, *options, *wheels], check=True)
    shutil.rmtree(root / "usr/share")
    _append(root, system / "initrd", compiler)
    for directory in (root, kernel):
        shutil.rmtree(directory)


def _append(root: Path, initrd: Path, compiler: Path) -> None:
    """Appends a tree to an initramfs. Compiles its modules first, which would take minutes in the guest."""
    subprocess.run(
        [compiler, "-m", "compileall", "-qq", "-x", "/repo/ckptfs/", "-e", root, root], check=False
    )
    with initrd.open("ab") as file:
        subprocess.run(
            "find . | cpio -o -H newc --quiet", shell=True, cwd=root, stdout=file, check=True
        )
