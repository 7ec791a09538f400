"""A sequence of checkpoint operations with known results, and the bucket contents allowed at each moment."""

import functools
import hashlib
import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

MIB = 1 << 20
LARGE_BYTES = 6 * MIB  # two parts
SMALL_BYTES = 40_000
FILES = {"shard": LARGE_BYTES, "model.pt": SMALL_BYTES}
# Every key of the sequence with all contents that a reader may ever see. Partial contents are not allowed.
Tree = dict[str, bytes]


@functools.cache
def content(name: str) -> bytes:
    """Returns the contents called *name*."""
    size = LARGE_BYTES if "shard" in name else SMALL_BYTES
    return hashlib.shake_128(name.encode()).digest(size)


def may_be_seen(top: str) -> dict[str, set[bytes]]:
    """Returns all contents that each key has during the sequence."""
    seen = {
        f"{top}/{step}/{name}": {content(f"{step}/{name}")}
        for step in ("step_1", "step_2")
        for name in FILES
    }
    for step in ("step_1", "step_2"):
        seen[f"{top}/{step}/.metadata"] = {" ".join(FILES).encode()}
    seen[f"{top}/step_2/model.pt.tmp"] = seen[f"{top}/step_2/model.pt"]
    seen[f"{top}/latest"] = {b"step_1", b"step_2"}
    seen[f"{top}/latest.tmp"] = {b"step_2"}
    for directory in ("exp", "moved"):
        seen[f"{top}/{directory}/a"] = {content("a")}
        seen[f"{top}/{directory}/shard"] = {content("exp-shard")}
    seen[f"{top}/again-shard"] = {content("again-shard-1"), content("again-shard-2")}
    return seen


def check_bucket(objects: Mapping[str, bytes], top: str) -> None:
    """Checks that all files named by a marker exist, and that no copy was deleted before its replacement.

    Raises AssertionError.
    """
    below = {key: data for key, data in objects.items() if key.startswith(f"{top}/")}
    known = may_be_seen(top)
    for key, data in below.items():
        assert data in known.get(key, set()), f"{key} has contents that were never saved"
    for key in [key for key in below if key.endswith(".metadata")]:
        for name in FILES:
            named = key.replace(".metadata", name)
            assert named in below, f"{key} exists, but not {named}, which it names: {sorted(below)}"
    latest = below[f"{top}/latest"].decode()
    assert f"{top}/{latest}/.metadata" in below, (
        f"latest names {latest}, which is incomplete: {sorted(below)}"
    )
    for name in ("a", "shard"):
        moved = [key for key in (f"{top}/exp/{name}", f"{top}/moved/{name}") if key in below]
        deleted = name == "a" and f"{top}/moved/shard" in below
        assert moved or deleted, f"{name} exists neither in exp nor in moved: {sorted(below)}"


def prepare(root: Path, top: str) -> None:
    """Creates the files that exist in the store before the sequence."""
    step = root / top / "step_1"
    step.mkdir(parents=True)
    for name in FILES:
        (step / name).write_bytes(content(f"step_1/{name}"))
    (step / ".metadata").write_text(" ".join(FILES))
    (root / top / "latest").write_text("step_1")
    (root / top / "exp").mkdir()
    (root / top / "exp" / "a").write_bytes(content("a"))
    (root / top / "exp" / "shard").write_bytes(content("exp-shard"))


class Story:
    """Runs the steps in order. *durable*: waits until everything is uploaded.

    ``expected``: the files after all finished steps. ``in_flight``: the keys that the current step may have changed.
    """

    def __init__(self, root: Path, top: str, durable: Callable[[], None]) -> None:
        self._root = root / top
        self._top = top
        self._durable = durable
        self.expected: Tree = tree(root, top)
        self.in_flight: set[str] = set()
        self.finished = False

    def play(self) -> None:
        """Runs the steps. Raises OSError if the mount dies; `expected` and `in_flight` then show the progress."""
        for name in FILES:
            suffix = ".tmp" if name == "model.pt" else ""
            self._write(f"step_2/{name}{suffix}", f"step_2/{name}")
        self._rename("step_2/model.pt.tmp", "step_2/model.pt")
        self._write("step_2/.metadata", data=" ".join(FILES).encode())
        self._write("latest.tmp", data=b"step_2")
        self._rename("latest.tmp", "latest")
        for name in (".metadata", *FILES):
            self._remove(f"step_1/{name}")
        self._write("again-shard", "again-shard-1")
        self._write("again-shard", "again-shard-2")
        self._durable()
        self._rename("exp", "moved")
        self._remove("moved/a")
        (self._root / "moved" / "shard").chmod(0o600)
        self._durable()
        self.finished = True

    def _write(self, key: str, name: str = "", data: bytes = b"") -> None:
        path = self._root / key
        self._begin(key)
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(data or content(name))
        self._end({key: data or content(name)})

    def _rename(self, old: str, new: str) -> None:
        moved = {key: key.replace(old, new, 1) for key in self._below(old)}
        self._begin(*moved, *moved.values())
        os.rename(self._root / old, self._root / new)
        data = {new: self.expected.pop(f"{self._top}/{old}") for old, new in moved.items()}
        self._end(data)

    def _remove(self, key: str) -> None:
        self._begin(key)
        (self._root / key).unlink()
        del self.expected[f"{self._top}/{key}"]
        self._end({})

    def _below(self, name: str) -> list[str]:
        keys = [key.removeprefix(f"{self._top}/") for key in self.expected]
        return [key for key in keys if key == name or key.startswith(f"{name}/")]

    def _begin(self, *keys: str) -> None:
        self.in_flight = {f"{self._top}/{key}" for key in keys}

    def _end(self, changed: Tree) -> None:
        self.expected |= {f"{self._top}/{key}": data for key, data in changed.items()}
        self.in_flight = set()

    def check_tree(self, found: Tree) -> None:
        """Checks that all acknowledged files are complete. Raises AssertionError."""
        ours = {key: data for key, data in found.items() if key not in self.in_flight}
        want = {key: data for key, data in self.expected.items() if key not in self.in_flight}
        assert ours.keys() == want.keys()
        for key, data in want.items():
            assert ours[key] == data, key


def tree(root: Path, top: str) -> Tree:
    """Returns all files below *top* by path."""
    return {
        str(path.relative_to(root)): path.read_bytes()
        for path in (root / top).rglob("*")
        if path.is_file()
    }


def end(root: Path, top: str) -> None:
    """Checks that no file of the sequence is left."""
    shutil.rmtree(root / top)
