"""Installs mount.fuse.ckptfs and umount.fuse.ckptfs, the helpers of mount(8) and umount(8).

Invariant: installed helpers outlive an upgrade, and run `main` of this module, so both keep their names.
"""

import os
import shlex
from pathlib import Path

from mount.system import isolated


def install(directory: Path) -> list[Path]:
    """Installs the helpers in *directory*, where mount(8) finds them. They run this Python interpreter."""
    mount, umount = (
        shlex.join(isolated.command(module))
        for module in ("mount.system.mount_helper", "mount.cli.umount_helper")
    )
    scripts = {
        directory / "mount.fuse.ckptfs": f'exec {mount} "$@"',
        directory / "umount.fuse.ckptfs": f'{umount} "$@"\nexec umount -ic "$@"',
    }
    for path, script in scripts.items():
        temporary = path.with_name(f".{path.name}.new")
        temporary.write_text(f"#!/bin/sh\n{script}\n")
        temporary.chmod(0o755)
        os.replace(temporary, path)
    return list(scripts)


def main() -> None:
    """Runs the command `mount.fuse.ckptfs`."""
    isolated.run("mount.fstab")
