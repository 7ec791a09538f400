"""Prepares NVIDIA's driver for a job that runs in a user namespace.

After a boot, the first program with CUDA lets the set-uid nvidia-modprobe load the kernel modules and create their
device files. In a user namespace that helper gets no privileges, and CUDA would find no GPU.
"""

import contextlib
import re
import subprocess
from pathlib import Path

from fs import presence

HELPER = "usr/bin/nvidia-modprobe"
TIMEOUT_S = 60.0
_CONTROL_MINOR = "255"  # of /dev/nvidiactl


def load_driver(root: Path = Path("/")) -> None:
    """Does what CUDA would do. After a failure, CUDA reports the same error as without ckptfs."""
    if not presence.exists(root / HELPER):
        return
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        if not (
            presence.exists(root / "sys/module/nvidia_uvm")
            and presence.exists(root / "dev/nvidia-uvm")
        ):
            _run_helper(root, "-u", "-c=0")  # that module also loads the main one
        gpus = sorted(root.glob("proc/driver/nvidia/gpus/*/information"))
        text = "\n".join(gpu.read_text(errors="replace") for gpu in gpus)
        if gpus and not presence.exists(root / "dev/nvidiactl"):
            minors = [_CONTROL_MINOR, *re.findall(r"Device Minor:\s*(\d+)", text)]
            _run_helper(root, *(f"-c={minor}" for minor in minors))


def _run_helper(root: Path, *options: str) -> None:
    null = subprocess.DEVNULL
    command = [str(root / HELPER), *options]
    subprocess.run(command, stdin=null, stdout=null, stderr=null, timeout=TIMEOUT_S, check=True)
