"""Installs the programs of this part, apart from the environment of the other tests."""

import subprocess
import sysconfig
from pathlib import Path

from tests.deploy.platforms import downloads
from tests.support.harness import REPO_ROOT

REQUIREMENTS = Path(__file__).with_name("requirements.txt")
AWS = "awscli==1.46.3"  # needs an older python-dateutil than the lock file has


def install() -> Path:
    """Returns a Python environment that runs at any path. Its directory `aws` has AWS."""

    def fill(directory: Path) -> None:
        downloads.conda(directory, f"python={sysconfig.get_python_version()}", "pip")
        locked = [*downloads.PIP_INSTALL, "--no-warn-script-location", "-r", REQUIREMENTS]
        apart = ["-m", "pip", "install", "-q", "--target", directory / "aws", AWS]
        for arguments in (locked, apart):
            subprocess.run([directory / "bin/python", *arguments], check=True)

    pins = (path.read_text() for path in (REQUIREMENTS, REPO_ROOT / "requirements-test.lock"))
    return downloads.cached("training", fill, "".join((*pins, AWS)))
