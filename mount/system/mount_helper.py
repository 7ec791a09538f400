"""Installs mount.fuse.ckptfs, the helper of mount(8).

Invariant: installed helpers outlive an upgrade, and run `main` of this module, so both keep their names.
"""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from mount.system import isolated


def install(directory: Path) -> Path:
    """Installs the helper in *directory*, where mount(8) finds it. It runs this Python interpreter."""
    path = directory / "mount.fuse.ckptfs"
    script = f'#!/bin/sh\nexec {shlex.join(isolated.command("mount.system.mount_helper"))} "$@"\n'
    temporary = path.with_name(f".{path.name}.new")
    temporary.write_text(script)
    temporary.chmod(0o755)
    os.replace(temporary, path)
    return path


def main() -> None:
    """Runs the command `mount.fuse.ckptfs`."""
    isolated.run("mount.fstab")
