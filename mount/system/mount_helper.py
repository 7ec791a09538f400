"""mount.fuse.ckptfs: lets mount(8) and /etc/fstab start `ckptfs mount`.

An option such as "s3_region=R" becomes an option of that command, "--s3-region R". Generic options of mount(8) that do
not apply to ckptfs are ignored.
"""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

from fs.errors import CkptfsError
from mount.system import isolated
from mount.system.exit_status import EXIT_FAILED

# generic options of mount(8), and properties that every ckptfs mount has
_IGNORED = frozenset(
    (
        "rw auto noauto user nouser users defaults dev nodev suid nosuid exec async atime noatime relatime "
        "_netdev nofail allow_other default_permissions"
    ).split()
)


def translate(arguments: list[str]) -> list[str]:
    """Translates arguments of mount(8) to those of `ckptfs`. Raises CkptfsError."""
    positional: list[str] = []
    options: list[str] = []
    words = iter(arguments)
    for word in words:
        if word == "-o":
            options += next(words, "").split(",")
        elif word == "-t":
            next(words, None)
        elif word in ("-n", "-s", "-v", "-f"):
            continue
        else:
            positional.append(word)
    if len(positional) != 2:
        raise CkptfsError("usage: mount.fuse.ckptfs SOURCE MOUNTPOINT [-o OPTIONS]")
    source, mountpoint = positional
    flags = [flag for option in options if option for flag in _translate_option(option)]
    if source not in ("ckptfs", "none") and "--name" not in flags:
        flags += ["--name", source.removeprefix("ckptfs:")]
    return ["mount", mountpoint, *flags]


def _translate_option(option: str) -> list[str]:
    key, equals, value = option.partition("=")
    if option == "ro":
        return ["--read-only"]
    if key in _IGNORED or key.startswith(("x-", "comment")):
        return []
    return [f"--{key.replace('_', '-')}", *([value] if equals else [])]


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
    from mount.cli.main import main as ckptfs

    try:
        sys.argv[1:] = translate(sys.argv[1:])
    except CkptfsError as error:
        print(f"mount.fuse.ckptfs: {error}", file=sys.stderr)
        sys.exit(EXIT_FAILED)
    ckptfs()
