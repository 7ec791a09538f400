"""Builds releases with their own script, and keeps them in the cache until their sources change."""

import hashlib
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.deploy.platforms import downloads
from tests.support.harness import REPO_ROOT

SOURCES = ("pyproject.toml", "setup.py", "README.md", "LICENSE", "fs", "replicator", "mount")
TIMEOUT_S = 1200


def release(commit: str | None = None) -> Path:
    """Returns the directory `dist` of a commit, or of this checkout."""
    pack = ["tar", "-c", "--exclude=__pycache__", "--sort=name", "--mtime=2020-01-01"]
    if commit:
        pack = ["git", "archive", commit]
    paths = (*SOURCES, "requirements-test.lock", "examples/deploy")
    sources = subprocess.check_output([*pack, *paths], cwd=REPO_ROOT)

    def build(dist: Path) -> None:
        with tempfile.TemporaryDirectory() as checkout:
            subprocess.run(["tar", "-x"], input=sources, cwd=checkout, check=True)
            script = f"{checkout}/examples/deploy/release.sh"
            subprocess.run(["nice", script], check=True, timeout=TIMEOUT_S)
            shutil.move(f"{checkout}/dist", dist)

    name = f"release-{commit or 'checkout'}"
    return downloads.cached(name, build, hashlib.sha256(sources).hexdigest())


def unpack_archive(directory: Path, commit: str | None = None) -> Path:
    """Unpacks the archive of a commit, or of this checkout, into *directory*, and returns its folder."""
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-C", directory, "-xf", *release(commit).glob("*.tar.gz")], check=True)
    return directory / "ckptfs"
