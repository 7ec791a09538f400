"""Functions that the examples share. Your training code does not need them."""

import argparse
import shutil
import subprocess
from pathlib import Path


def show(directory: Path) -> None:
    """Prints the output of `ckptfs ls`: how safe each checkpoint in *directory* is."""
    command = shutil.which("ckptfs")
    if command is None:
        print(f"{directory}: the command ckptfs is not on the PATH, so no states are shown")
        return
    done = subprocess.run([command, "ls", directory], capture_output=True, text=True, check=False)
    if done.returncode:
        print(f"{directory}: no states are shown: {done.stderr.strip()}")
        return
    print(f"\n{directory}\n{done.stdout}", end="")


def existing_directory(text: str) -> Path:
    """Parses an argument that must be an existing directory, so that a typo does not create a new one."""
    path = Path(text)
    if not path.is_dir():
        raise argparse.ArgumentTypeError(f"{text}: no such directory")
    return path
