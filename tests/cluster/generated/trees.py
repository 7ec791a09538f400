"""Calls of a job, and their effect on a tree: contents by path, where directories end in "/"."""

import io
import json
import os
import pickle
import random
import zipfile
from pathlib import Path
from typing import NamedTuple

DIRECTORY, TORN, UNREADABLE = "directory", "torn", "unreadable"
LOG = "train.log"
SWEEP = "trial_"  # begins the paths of other jobs
HEAD_BYTES = 2000  # hold the text of any contents


class Contents(NamedTuple):
    """*form*: a suffix, "text", "json" or "link". *save*: 0 if a loader takes no state from it."""

    text: str
    save: int = 0
    form: str = "text"
    size: int = 0

    def as_bytes(self):
        if not self.size or self.form == "json":
            return self.text.encode().ljust(self.size)
        block = (self.text.encode() + random.Random(self.text).randbytes(1000))[:1000]
        body = block * (self.size // 1000)
        if self.form == ".safetensors":
            tensor = {"dtype": "U8", "shape": [len(body)], "data_offsets": [0, len(body)]}
            head = json.dumps({"w": tensor}).encode()
            return len(head).to_bytes(8, "little") + head + body
        if self.form in (".pt", ".pth", ".ckpt"):
            members = {"data.pkl": pickle.dumps({}, 2), "data/0": body, "version": b"3\n"}
            with zipfile.ZipFile(buffer := io.BytesIO(), "w") as archive:
                for name, data in members.items():
                    archive.writestr(zipfile.ZipInfo(f"archive/{name}"), data)
            return buffer.getvalue()
        return pickle.dumps({"w": body}, 4) if self.form == ".pkl" else b"RAW0" + body

    def halves(self):
        data = self.as_bytes()
        return data[: len(data) // 2], data[len(data) // 2 :]


EMPTY = Contents("")


class BeingWritten(NamedTuple):
    old: Contents | None
    new: Contents


class JobCall(NamedTuple):
    """An "open" writes half of its contents, and its "close" the rest.

    *phase*: processes do not wait for each other during calls with the same phase above 0.
    """

    at_s: float
    kind: str
    path: str
    argument: object = None
    process: int = 0
    phase: int = 0


def after(tree, call):
    """Returns the tree after a call. The log is no part of it."""
    tree, path = dict(tree), call.path
    match call.kind:
        case "mkdir":
            tree[path + "/"] = DIRECTORY
        case "rmdir":
            del tree[path + "/"]
        case "unlink":
            del tree[path]
        case "open":
            tree[path] = BeingWritten(tree.get(path), call.argument)
        case "close" | "symlink":
            tree[path] = call.argument
        case "rename":
            for old in below(tree, path):
                tree[call.argument + old.removeprefix(path)] = tree.pop(old)
    return tree


def below(tree, top):
    return [path for path in tree if f"{path}/".startswith(top + "/")]


def read_directory(top):
    """Returns bytes, DIRECTORY or UNREADABLE for each path below *top*. A symlink gives its target."""
    found = {}
    for path in Path(top).iterdir():
        try:
            if path.is_symlink():
                found[path.name] = os.fsencode(path.readlink())
            elif not path.is_dir():
                found[path.name] = path.read_bytes()
            elif not path.name.startswith(".ckptfs-"):
                inner = {"": DIRECTORY} | read_directory(path)
                found |= {f"{path.name}/{key}": one for key, one in inner.items()}
        except OSError:
            found[path.name] = UNREADABLE
    return found
