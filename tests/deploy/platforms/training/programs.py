"""Installs the programs of this part, apart from the environment of the other tests."""

import subprocess
import sysconfig
from pathlib import Path

from tests.deploy.platforms import downloads
from tests.support.harness import REPO_ROOT

REQUIREMENTS = Path(__file__).with_name("requirements.txt")
OLD_DEEPSPEED = "deepspeed==0.17.6"  # writes `latest` in place, and does not wait for other ranks


def install() -> Path:
    """Returns a Python environment that runs at any path. Its directory `old` has OLD_DEEPSPEED."""

    def fill(directory: Path) -> None:
        downloads.conda(directory, f"python={sysconfig.get_python_version()}", "pip")
        pip = [directory / "bin/python", *downloads.PIP_INSTALL, "--no-warn-script-location"]
        old = ["--no-deps", "--target", directory / "old", OLD_DEEPSPEED]
        for arguments in (old, ["-r", REQUIREMENTS]):
            subprocess.run([*pip, *arguments], check=True)

    pins = (path.read_text() for path in (REQUIREMENTS, REPO_ROOT / "requirements-test.lock"))
    return downloads.cached("training", fill, "".join((*pins, OLD_DEEPSPEED)))
