"""The Pythons beside that of the tests: the latest one, and an old one with the last release.

`python -m tests.support.other_pythons` builds their wheels into the tests' environment, so no test needs a network.
"""

import hashlib
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.harness import REPO_ROOT
from tests.upgrade.installing import NO_HISTORY, PREVIOUS, has_history

PIP = sys.executable, "-m", "pip", "-q", "--python"
LOCK = "requirements-test.lock"
SOURCES = "pyproject.toml", "setup.py", "README.md", "LICENSE", "fs", "replicator", "mount", LOCK
# pyfuse3 is built from source
PROBE = """import os, sys, sysconfig
assert (3, {}) <= sys.version_info[:2] <= (3, {}) and os.path.exists(sysconfig.get_path("include") + "/Python.h")
print(sys._base_executable)"""


class OtherPython(NamedTuple):
    """A Python with one of the *minors*. It gets the libraries of *commit*, and its ckptfs; None: of this checkout."""

    name: str
    minors: range
    commit: str | None

    @property
    def wheels(self) -> Path:
        return Path(sys.prefix, "wheels", self.name)

    def find(self) -> str | None:
        probe = PROBE.format(self.minors[0], self.minors[-1])
        names = ["/usr/bin/python3", *(f"python3.{minor}" for minor in self.minors), "python3"]
        for program in filter(None, map(shutil.which, names)):
            done = subprocess.run([program, "-I", "-c", probe], capture_output=True, text=True)
            if done.returncode == 0:
                return done.stdout.strip()
        return None

    def prepare(self) -> None:
        """Builds the wheels, unless an earlier run has done so."""
        if (python := self.find()) is None or (self.commit and not has_history()):
            return
        inputs = f"{python} {self.commit or (REPO_ROOT / LOCK).read_text()}"
        stamp = self.wheels / hashlib.sha256(inputs.encode()).hexdigest()
        if stamp.exists():
            return
        print(f"\n-- building wheels for {python} in {self.wheels}", flush=True)
        shutil.rmtree(self.wheels, ignore_errors=True)
        with tempfile.TemporaryDirectory() as source:
            pack = ["git", "archive", self.commit] if self.commit else ["tar", "-c"]
            archive = subprocess.check_output([*pack, *SOURCES], cwd=REPO_ROOT)
            subprocess.run(["tar", "-x"], input=archive, cwd=source, check=True)
            build = [*PIP, python, "wheel", "-c", LOCK, "-w", self.wheels, "."]
            subprocess.run(build, cwd=source, check=True)
        if not self.commit:
            next(self.wheels.glob("ckptfs-*")).unlink()  # a test builds the current one
        stamp.touch()

    def install(self, environment: Path, *arguments: str | Path) -> None:
        """Makes a virtual environment anew, and runs `pip install` in it."""
        if self.commit and not has_history():
            pytest.skip(NO_HISTORY)
        if (python := self.find()) is None or not self.wheels.exists():
            versions = " or ".join(f"python3.{minor}" for minor in self.minors)
            pytest.skip(f"needs {versions} with its C headers in PATH, and then tests/run.sh")
        subprocess.run([python, "-m", "venv", "--clear", "--without-pip", environment], check=True)
        done = self.pip_install(environment, *arguments)
        assert done.returncode == 0, done.stderr

    def pip_install(self, environment: Path, *arguments: str | Path) -> subprocess.CompletedProcess:
        options = "--no-index", "--no-compile", "--find-links", self.wheels
        command = [*PIP, environment / "bin/python", "install", *options, *arguments]
        return subprocess.run(command, capture_output=True, text=True)


LATEST = OtherPython("latest", range(15, 16), None)
OLD = OtherPython("old", range(11, 14), PREVIOUS)

if __name__ == "__main__":
    LATEST.prepare()
    OLD.prepare()
