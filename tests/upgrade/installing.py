"""Installs the code of a release, or of this checkout, for one node."""

import functools
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from mount import VERSION
from tests.support.harness import REPO_ROOT, session_base

PACKAGES = ("fs", "mount", "replicator")
RELEASE_0_5, RELEASE_0_7, PREVIOUS = "45acb91", "9290999", "218d8e6"
# None: this checkout
VERSIONS = {
    "ffa58dc": "0.1.0",
    "7e34fd0": "0.2.0",
    "b944206": "0.3.0",
    "7d7467c": "0.4.0",
    RELEASE_0_5: "0.5.0",
    "f8ffdca": "0.6.0",
    RELEASE_0_7: "0.7.0",
    "964da90": "0.8.0",
    PREVIOUS: "0.9.0",
    None: VERSION,
}
NO_HISTORY = "needs the git history"  # the only reason to skip a test in CI


@functools.cache
def has_history() -> bool:
    ask = " && ".join(f"git cat-file -e {commit}" for commit in VERSIONS if commit)
    return not subprocess.run(ask, shell=True, cwd=REPO_ROOT, capture_output=True).returncode


def code_of(commit: str | None) -> Path:
    """Returns the directory with the packages of a commit. All nodes share it, so Python compiles them once."""
    if commit is None:
        return REPO_ROOT
    if not has_history():
        pytest.skip(NO_HISTORY)
    directory = session_base() / f"release-{commit}"
    if not directory.exists():
        archive = subprocess.check_output(["git", "archive", commit, *PACKAGES], cwd=REPO_ROOT)
        directory.mkdir()
        subprocess.run(["tar", "x"], input=archive, cwd=directory, check=True)
    return directory


def install(path: Path, commit: str | None = None) -> tuple[str, ...]:
    """Lets *path* lead to the packages of a commit, also for a mount that runs from there. Returns the command."""
    link = path.with_suffix(".new")
    link.symlink_to(code_of(commit))
    link.replace(path)
    return _command(path)


def copy_checkout(directory: Path) -> tuple[str, ...]:
    """Installs a copy of this checkout that a test may edit. Returns the command."""
    for package in PACKAGES:
        shutil.copytree(REPO_ROOT / package, directory / package)
    return _command(directory)


def _command(path: Path) -> tuple[str, ...]:
    return sys.executable, "-I", f"{path}/mount/system/isolated.py", "mount.cli.main"
