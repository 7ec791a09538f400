"""Tests the one rule for imports that the contracts in pyproject.toml cannot express in full."""

import subprocess
import sys

from tests.support.harness import REPO_ROOT


def test_supervisor_loads_without_installed_libraries():
    command = [sys.executable, "-E", "-S", "-c", "import mount.daemon.supervisor"]
    result = subprocess.run(command, cwd=REPO_ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
