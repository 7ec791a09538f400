"""Runs a ckptfs module in a Python process that imports nothing from the caller's directory or environment.

    python -I mount/system/isolated.py MODULE [ARGUMENT...]     calls MODULE.main()

Without this, `python -m` or PYTHONPATH would import a file such as `json.py` from the current directory, and
execute it as the user who mounts, often root. Uses the standard library only.

Invariant: this file, and each module that is started by it, keep their names and understand their old arguments. After
an upgrade, processes of the previous release start them. All other modules may move (mount.system.kept_code).
Those processes use their own Python, so this file has no new syntax, and refuses a Python that is too old.
"""

import gc
import importlib
import os
import sys

PACKAGES = os.path.abspath(f"{__file__}/../../..")
# New objects between two garbage collections. Imports create many objects and little garbage.
GC_THRESHOLD = 200_000


def command(module: str, *arguments: str) -> list[str]:
    """Returns the command line that runs *module* in such a process."""
    return [sys.executable, "-I", os.path.abspath(__file__), module, *arguments]


def run(module: str) -> None:
    """Exits with the result of *module*'s main(), or with one line that names a missing or broken library."""
    if sys.version_info < (3, 14):  # noqa: UP036
        sys.exit(
            f"ckptfs: this version is not installed for {sys.executable}, because it needs Python 3.14 or later; "
            "install it with such a Python, then unmount and mount again with that `ckptfs`"
        )
    gc.set_threshold(GC_THRESHOLD)
    try:
        main = importlib.import_module(module).main
    except ModuleNotFoundError as error:
        sys.exit(f"ckptfs: {explain_missing(error)}")
    except ImportError as error:
        if error.path is None or error.path.endswith(".py"):
            raise  # not the fault of a shared library
        sys.exit(f"ckptfs: cannot load {error.path}: {error}; reinstall that library, then ckptfs")
    try:
        sys.exit(main())
    finally:
        gc.freeze()  # otherwise the exit examines all objects of the imports, several times


def explain_missing(error: ModuleNotFoundError) -> str:
    """Returns why a library that pip has installed may be missing here, and the remedy."""
    return (
        f"{error.name} is not installed for {sys.executable}: `--no-deps` leaves it out, and `pip install --user` and "
        "PYTHONPATH are ignored; put a complete ckptfs in PATH: from its archive, pipx or a virtual environment"
    )


if __name__ == "__main__":
    sys.path.insert(0, PACKAGES)
    del sys.argv[0]
    run(sys.argv[0])
