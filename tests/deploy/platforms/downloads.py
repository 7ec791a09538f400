"""Gets programs from Debian, conda-forge and PyPI. They are unpacked into a cache, and not installed on the machine."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Callable
from pathlib import Path

from tests.support.harness import REPO_ROOT

CACHE = Path(os.environ.get("CKPTFS_TEST_PLATFORMS") or REPO_ROOT / ".venv-platforms").absolute()
PIP_INSTALL = ("-m", "pip", "install", "-q", "-c", str(REPO_ROOT / "requirements-test.lock"))
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def cached(name: str, fill: Callable[[Path], object], inputs: str = "") -> Path:
    """Returns a directory of the cache. *fill* creates it, unless an earlier run has done so with the same *inputs*."""
    directory, stamp = CACHE / name, CACHE / f"{name}.done"
    if not (stamp.exists() and stamp.read_text() == inputs and directory.exists()):
        print(f"preparing {name} in {CACHE}", flush=True)
        CACHE.mkdir(parents=True, exist_ok=True)
        stamp.unlink(missing_ok=True)
        shutil.rmtree(directory, ignore_errors=True)
        fill(directory)
        stamp.write_text(inputs)
    return directory


def libraries() -> list[str]:
    """Returns the requirements of ckptfs and of the tests that run on other platforms."""
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
    return [*project["dependencies"], "pytest", "pytest-timeout", "hypothesis"]


def conda(directory: Path, *packages: str) -> None:
    """Creates an environment with packages of conda-forge."""
    program = shutil.which("micromamba") or shutil.which("conda")
    if program is None:
        sys.exit(f"cannot get {packages[0]} from conda-forge: install micromamba or conda")
    channel = ("--override-channels", "-c", "conda-forge")
    subprocess.run([program, "create", "-qy", "-p", directory, *channel, *packages], check=True)


def python_with_torch() -> dict[str, Path]:
    """Returns the directories of a Python that runs at any path, and of the libraries of the tests."""
    version = sysconfig.get_python_version()
    return {
        "python": cached(f"job-python{version}", lambda into: conda(into, f"python={version}")),
        "libraries": Path(sysconfig.get_path("platlib")),
    }


def debian(directory: Path, suite: str, architecture: str, *packages: str, only: str = "*") -> None:
    """Unpacks Debian packages and their dependencies. *only*: a pattern for the names of those to unpack."""
    directory.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as temporary:
        state = Path(temporary)
        for name in ("lists", "archives"):
            (state / name / "partial").mkdir(parents=True)
        (state / "status").touch()
        (state / "sources.list").write_text(f"deb [signed-by={KEYRING}] {_mirror()} {suite} main\n")
        options = {
            "Dir::Etc::sourcelist": state / "sources.list",
            "Dir::Etc::sourceparts": "-",
            "Dir::State": state,
            "Dir::State::status": state / "status",
            "Dir::Cache": state,
            "APT::Architecture": architecture,
            "APT::Architectures": architecture,
            "APT::Sandbox::User": "root",
            "Acquire::Languages": "none",
        }
        apt = ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in options.items())]
        subprocess.run([*apt, "update"], check=True)
        subprocess.run(
            [*apt, "install", "--download-only", "--no-install-recommends", *packages], check=True
        )
        for package in state.glob(f"archives/{only}.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, directory], check=True)


def bare_debian(suite: str) -> Path:
    """Returns the smallest root of Debian that has apt."""

    def create(directory: Path) -> None:
        command = ["debootstrap", "--variant=minbase", suite, directory, _mirror()]
        subprocess.run(["unshare", "--mount", *command], stdout=subprocess.DEVNULL, check=True)

    return cached(f"{suite}-root", create)


def _mirror() -> str:
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    mirrors = os.environ.get("CKPTFS_TEST_DEBIAN") or subprocess.check_output(query, text=True)
    if not mirrors:
        sys.exit(
            "apt knows no mirror of Debian: run `apt-get update`, or name one in CKPTFS_TEST_DEBIAN"
        )
    return mirrors.split()[0]
