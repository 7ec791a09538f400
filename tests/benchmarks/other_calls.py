"""Measures how much the library of the direct lane slows calls on other files, sockets and devices. Aim: 1.05.

    python -m tests.benchmarks.other_calls

Prints the CPU time of a write and a read without the library, and the ratio with it. It needs no mount.
"""

import subprocess
import tempfile
from pathlib import Path

from fs.fuse.tickets import MARKS, SLOTS, TICKETS, WORDS
from mount.system import preload


def main() -> None:
    with tempfile.TemporaryDirectory() as top:
        source, program = Path(__file__).with_suffix(".c"), Path(top, "calls")
        subprocess.run(["cc", "-O2", "-o", program, source, "-ldl"], check=True)
        for name in ("arena", "index"):
            Path(top, name).mkdir()
        for name in (TICKETS, MARKS):
            Path(top, "arena", name).write_bytes(b"\1" * SLOTS * WORDS * 8)
        lane = preload.lane_variables(Path(top, "arena"), Path("/proc").stat().st_dev)
        env = preload.with_library(lane)
        maps = subprocess.check_output(["cat", "/proc/self/maps"], env=env, text=True)
        assert f"{top}/index" in maps, "the library is idle; run `python -m fs.fuse.library`"
        subprocess.run([program], env=env, check=True)


if __name__ == "__main__":
    main()
