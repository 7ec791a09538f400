"""The library of the direct lane enters and leaves an environment without changing the user's own values."""

import itertools
import shutil
import subprocess
import sys

import pytest

from fs.fuse.library import LIBRARY
from mount.system import preload

LISTS = ["{}", "libm.so.6:{}", "{} libm.so.6", "libm.so.6 {0}:librt.so.1:{0}"]
EXEC = """import ctypes, os, sys
call, *missing = sys.argv[1:]
for path in missing:
    os.unlink(path)
libc = ctypes.CDLL(None)
words = (ctypes.c_char_p * 2)(b"env")
getattr(libc, call)(b"env" if call == "execvp" else b"/usr/bin/env", words, ctypes.c_void_p.in_dll(libc, "environ"))
"""


def preloaded_by(command: list, libraries: str) -> list[str]:
    """Runs a command that prints an environment, and returns the entries of LD_PRELOAD in it."""
    env = {"A": "1", "LD_PRELOAD": libraries, "Z": "2"}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=True)
    seen = dict(line.split("=", 1) for line in done.stdout.splitlines())
    assert (done.stderr, seen["A"], seen["Z"]) == ("", "1", "2")
    return entries(seen.get("LD_PRELOAD", ""))


def entries(libraries: str) -> list[str]:
    return libraries.replace(":", " ").split()


@pytest.fixture
def library(tmp_path) -> str:
    return shutil.copy(LIBRARY, tmp_path)


def test_another_run_restores_the_users_variables():
    libraries = [None, "a.so", "/a.so b.so", ":a.so:", f"/{LIBRARY.name}.1"]
    for values in itertools.product(libraries, [None, "a=1", "verify_asan_link_order=0"]):
        pairs = zip(("LD_PRELOAD", "ASAN_OPTIONS"), values, strict=True)
        own = {name: value for name, value in pairs if value}
        job = preload.with_library(own | {preload.ARENA_VARIABLE: "7:/arena"})
        assert entries(job["LD_PRELOAD"]) == [*entries(values[0] or ""), str(LIBRARY)]
        assert preload.without_library(job) == preload.without_library(own) == own


def test_mount_with_passthrough_needs_no_library(tmp_path):
    (arena := tmp_path / "arena").mkdir()
    (tmp_path / "index").mkdir()
    assert preload.lane_variables(arena, 7) == {}
    (tmp_path / "index/tickets").touch()
    assert preload.lane_variables(arena, 7) == {"_CKPTFS_ARENA": f"7:{arena}"}


@pytest.mark.parametrize("call", ["execve", "execv", "execvp"])
@pytest.mark.parametrize("libraries", LISTS)
def test_child_inherits_the_library_only_if_it_exists(library, call, libraries):
    command, given = [sys.executable, "-Sc", EXEC, call], libraries.format(library)
    assert preloaded_by(command, given) == entries(given)
    assert preloaded_by([*command, library], given) == entries(libraries.format(""))


@pytest.mark.parametrize("name", ["sbatch", "srun", "apptainer", "singularity", "torchrun"])
def test_library_stays_out_of_other_nodes_and_images(library, tmp_path, name):
    (tmp_path / name).symlink_to("/bin/sh")
    for libraries in LISTS:
        expected = entries(libraries.format(library if name == "torchrun" else ""))
        assert preloaded_by([tmp_path / name, "-c", "env"], libraries.format(library)) == expected
