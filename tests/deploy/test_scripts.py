"""The two commands of the README choose their Python, before they install anything."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from venv import EnvBuilder

import pytest

from tests.support.harness import REPO_ROOT
from tests.support.other_pythons import LATEST, OLD

pytestmark = pytest.mark.mount  # the quickstart needs root
VERSION = (REPO_ROOT / ".python-version").read_text().strip()
TOOLS = "bash", "basename", "dirname", "ls", "cat", "sha256sum", "rm", "nproc", "awk", "grep"
# for each script, the variable that names its first environment
VARIABLES = {"tests/run.sh": "CKPTFS_TEST_VENV", "examples/quickstart.sh": "QUICKSTART_DAEMON_VENV"}
each_script = pytest.mark.parametrize("script", VARIABLES)


def run(script, base, variables=None, **pythons):
    """Runs a script until pip finds no package. apt installs nothing, and notes its calls."""
    (programs := base / "bin").mkdir()
    for name in TOOLS:
        (programs / name).symlink_to(shutil.which(name))
    for name, python in pythons.items():
        if python is None:
            pytest.skip("needs Python 3.15, and one before 3.14")
        (programs / name).symlink_to(python)
    (programs / "apt-get").write_text(f"#!/bin/sh\necho >> {base}/installed\n")
    (programs / "apt-get").chmod(0o755)
    env = {"PATH": programs, VARIABLES[script]: base / "environment"}
    env |= {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1"} | (variables or {})
    done = subprocess.run(
        [REPO_ROOT / script], env=env, cwd=REPO_ROOT, capture_output=True, text=True
    )
    assert done.returncode == 1
    return done.stderr


def test_each_file_requires_the_same_python():
    settings = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())
    assert sys.version.startswith(f"{VERSION}.") and re.fullmatch(r"3\.\d+", VERSION)
    assert settings["project"]["requires-python"] == f">={VERSION}"
    assert settings["tool"]["mypy"]["python_version"] == VERSION
    assert settings["tool"]["ruff"]["target-version"] == f"py{VERSION.replace('.', '')}"
    assert (
        f"< ({VERSION.replace('.', ', ')})" in (REPO_ROOT / "mount/system/isolated.py").read_text()
    )


@each_script
def test_without_a_python_nothing_is_installed(script, tmp_path):
    (line,) = run(script, tmp_path, python3=OLD.find()).splitlines()
    assert f"no Python {VERSION}" in line and "install" in line
    assert os.listdir(tmp_path) == ["bin"]


@each_script
def test_environment_of_an_old_python_is_made_anew(script, tmp_path):
    OLD.install(tmp_path / "environment", "--no-deps", "ckptfs")
    run(script, tmp_path, python3=LATEST.find(), **{f"python{VERSION}": sys._base_executable})
    (library,) = os.listdir(tmp_path / "environment/lib")
    assert library == (f"python{VERSION}" if script == "tests/run.sh" else "python3.15")


@each_script
def test_directory_that_is_no_environment_is_kept(script, tmp_path):
    (notes := tmp_path / "environment/notes").parent.mkdir()
    notes.write_text("mine")
    assert "is no virtual environment" in run(script, tmp_path, python3=sys._base_executable)
    assert notes.read_text() == "mine"


def test_quickstart_finds_the_python_that_pyenv_hides(tmp_path):
    (shim := tmp_path / "shim").write_text(
        f'#!/bin/sh\n[ ! -e .python-version ] && exec {sys._base_executable} "$@"\n'
    )
    shim.chmod(0o755)
    (tmp_path / "environment/notes").mkdir(parents=True)  # ends the script after its choice
    assert "is no virtual environment" in run("examples/quickstart.sh", tmp_path, python3=shim)


def test_quickstart_keeps_the_environment_of_the_user(tmp_path):
    EnvBuilder(symlinks=True).create(own := tmp_path / "own")
    (own / "notes").write_text("mine")
    variables = {"QUICKSTART_DAEMON_VENV": sys.prefix, "QUICKSTART_TRAIN_VENV": own}
    (line,) = run(
        "examples/quickstart.sh", tmp_path, variables, python3=sys.executable
    ).splitlines()
    assert "cannot import torch" in line and (own / "notes").read_text() == "mine"
