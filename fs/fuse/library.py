"""Compiles the library of the direct lane from the C files of this folder. Standard library only: setup.py runs it.

    python -m fs.fuse.library     builds it in a checkout, with warnings as errors

Invariants:
- It is not linked with a C library, so it has no symbol versions. One build loads with glibc 2.17 or later, and musl.
- A build that does not load is not installed: it would stop each program of a job.
"""

import os
import shlex
import subprocess
import sys
from pathlib import Path

LIBRARY = Path(__file__).absolute().with_name("libckptfs-direct.so")
STRICT = "-Wall", "-Wextra", "-Werror"
_FLAGS = "-std=gnu11 -O2 -shared -fPIC -nostdlib -fno-stack-protector -U_FORTIFY_SOURCE".split()
_DLSYM = "-Wl,--no-as-needed", "-l:libdl.so.2"  # before glibc 2.34
_INLINE_ATOMICS = "-mno-outline-atomics"  # on ARM, newer compilers would call libgcc


def compile_library(target: Path, *flags: str) -> None:
    """Uses the compiler in the variable CC. Raises OSError, subprocess.CalledProcessError."""
    compiler = shlex.split(os.environ.get("CC") or "cc")
    trial = [*compiler, "-Werror", _INLINE_ATOMICS, "-E", "-xc", os.devnull]
    if subprocess.run(trial, capture_output=True, check=False).returncode == 0:
        compiler.append(_INLINE_ATOMICS)
    sources = sorted(LIBRARY.parent.glob("*.c"))
    subprocess.run([*compiler, *_FLAGS, "-o", target, *sources, *_DLSYM, *flags], check=True)


def install_library(target: Path, *flags: str) -> str:
    """Returns why it has failed, or "". Running programs keep the earlier file."""
    if sys.maxsize < 1 << 32:
        return "it needs a machine with 64 bits"
    draft = target.with_suffix(f".{os.getpid()}.so")
    try:
        compile_library(draft, *flags)
        env = {"LD_PRELOAD": f"./{draft.name}", "LD_BIND_NOW": "1"}
        trial = subprocess.run(
            ["/bin/sh", "-c", "echo"], cwd=draft.parent, env=env, capture_output=True, check=False
        )
        if trial.returncode or trial.stderr:
            return f"it does not load: {os.fsdecode(trial.stderr).strip() or trial.returncode}"
        draft.replace(target)
    except subprocess.CalledProcessError:
        return "the compiler has failed; see its messages"
    except OSError as error:
        return str(error)
    finally:
        draft.unlink(missing_ok=True)
    return ""


if __name__ == "__main__" and (problem := install_library(LIBRARY, *STRICT)):
    sys.exit(f"cannot build {LIBRARY}: {problem}")
