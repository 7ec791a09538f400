"""An error is never taken for a missing file."""

import errno
import os
import re
from pathlib import Path

import pytest

from fs import presence
from tests.support.harness import REPO_ROOT

NAMES = "exists", "is_dir", "is_file", "is_symlink"
each_function = pytest.mark.parametrize("name", NAMES)


@each_function
def test_answers_are_those_of_pathlib(name, tmp_path):
    (tmp_path / "file").touch()
    for link, target in (("link", "file"), ("dangling", "missing"), ("loop", "loop")):
        (tmp_path / link).symlink_to(target)
    for entry in (*os.listdir(tmp_path), ".", "missing", "file/below", "a\0b"):
        path = tmp_path / entry
        assert getattr(presence, name)(path) == getattr(path, name)(), entry


@each_function
def test_other_errors_are_raised(name):
    with pytest.raises(OSError) as raised:
        getattr(presence, name)(Path("/", "x" * 5000))
    assert raised.value.errno == errno.ENAMETOOLONG


def test_source_does_not_ask_pathlib():
    # entries of os.scandir raise their errors, and `store` and `self` are no paths
    call = re.compile(rf"(?<!entry)(?<!each)(?<!store)(?<!self)\.({'|'.join(NAMES)})\(\)")
    sources = [
        path for top in ("fs", "replicator", "mount") for path in REPO_ROOT.glob(f"{top}/**/*.py")
    ]
    asking = [
        path for path in sources if "bench" not in path.parts and call.search(path.read_text())
    ]
    assert sources and not asking
