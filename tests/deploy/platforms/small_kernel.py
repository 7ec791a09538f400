"""Builds a small kernel for qemu's ARM machine from Debian's source. Debian has no package with pages of 64 KiB."""

import os
import shutil
import subprocess
from pathlib import Path

from tests.deploy.platforms import downloads

OPTIONS = """CC_OPTIMIZE_FOR_SIZE ARM64_VA_BITS_48 BLK_DEV_INITRD BINFMT_ELF BINFMT_SCRIPT DEVTMPFS TMPFS TMPFS_XATTR
SERIAL_AMBA_PL011 SERIAL_AMBA_PL011_CONSOLE RTC_CLASS RTC_DRV_PL031 RTC_HCTOSYS HIGH_RES_TIMERS NET UNIX INET FUSE_FS
FUSE_PASSTHROUGH INOTIFY_USER USER_NS PID_NS NET_NS SECCOMP TRANSPARENT_HUGEPAGE CROSS_MEMORY_ATTACH PROC_CHILDREN"""


def build(suite: str, option: str) -> Path:
    """Returns the image of a kernel that has one more *option*."""
    config = "".join(f"CONFIG_{name}=y\n" for name in (option, *OPTIONS.split()))

    def create(directory: Path) -> None:
        downloads.debian(directory, suite, "arm64", "linux-source", only="linux-source-*")
        (archive,) = directory.glob("usr/src/linux-source-*.tar.xz")
        source = archive.parent
        subprocess.run(["tar", "-C", source, "--strip-components=1", "-xf", archive], check=True)
        (source / "ours.config").write_text(config)
        make = ["make", "-s", "-C", source, "ARCH=arm64", "CROSS_COMPILE=aarch64-linux-gnu-"]
        subprocess.run([*make, "KCONFIG_ALLCONFIG=ours.config", "allnoconfig"], check=True)
        subprocess.run([*make, f"-j{len(os.sched_getaffinity(0))}", "Image"], check=True)
        shutil.copy(source / "arch/arm64/boot/Image", directory)
        shutil.rmtree(directory / "usr")

    return downloads.cached(f"{suite}-{option}", create, config) / "Image"
