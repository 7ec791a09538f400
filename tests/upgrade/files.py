"""The files that each release has written for its recording. Changing them invalidates the recordings."""

import contextlib
import hashlib
import os
import shutil
import stat
import tempfile
from pathlib import Path


def write(path: Path, size: int) -> None:
    """Writes contents that compress well, and that differ between files and between their blocks."""
    path.parent.mkdir(parents=True, exist_ok=True)
    pattern = hashlib.sha256(b"%d" % size).digest()[:31]
    path.write_bytes((pattern * (size // len(pattern) + 1))[:size])
    path.chmod(0o644)
    os.utime(path, ns=(10**18, 10**18 + size))


def fill(top: Path) -> None:
    """Creates all kinds of files."""
    write(top / "run/step_1/large", (8 << 20) + 7)
    names = ["empty", "ü %+.txt", os.fsdecode(b"raw\xff"), "cold/listed", "cold/deep/unlisted"]
    names += [f"x/{name}" for name in "secret tool renamed deleted rewritten chmod sub/a".split()]
    for size, name in enumerate(names):
        write(top / name, size * 100)
    (top / "hollow").mkdir(0o750)
    (top / "x/secret").chmod(0o600)
    os.chown(top / "x/secret", 1234, 4321)
    with contextlib.suppress(OSError):  # after 0.9.0, a mount with a store refuses it
        os.setxattr(top / "x/tool", "user.note", b"kept")
    os.link(top / "x/tool", top / "hard")
    (top / "run/latest").symlink_to("step_1")
    (top / "cold/dangling").symlink_to("../nowhere")


def change(top: Path) -> None:
    """Makes all kinds of changes after `fill`."""
    write(top / "run/step_2/small", 70_000)
    (top / "run/next").symlink_to("step_2")
    (top / "run/next").rename(top / "run/latest")
    (top / "x/renamed").rename(top / "x/new-name")
    (top / "x/sub").rename(top / "moved")
    (top / "x/deleted").unlink()
    write(top / "x/rewritten", 77)
    (top / "x/chmod").chmod(0o700)
    shutil.rmtree(top / "hollow")


def train(top: Path) -> None:
    """Saves twice, under numbered and fixed names, and edits a file in place."""
    write(top / "job/table", 300)
    for step in (1, 2):
        write(top / f"job/step_{step}/model.pt", 70_000 + step)
        write(top / "job/last.pt", 80_000 + step)
    with open(top / "job/table", "r+b") as file:
        file.write(b"edited")
    os.utime(top / "job/table", ns=(10**18, 10**18))


def export(top: Path) -> None:
    """Writes a file that is uploaded in parts."""
    write(top / "export/weights", (10 << 20) + 3)


def describe(top: Path, *, from_store: bool = False) -> dict[str, tuple]:
    """Describes all files. *from_store*: without xattrs and numbers of links, which objects do not have."""
    tree = {}
    for entry in list(os.scandir(top)):
        is_link, status = entry.is_symlink(), os.lstat(entry)
        row: tuple = is_link, oct(status.st_mode), status.st_uid, status.st_gid
        if stat.S_ISDIR(status.st_mode):
            below = describe(Path(entry), from_store=from_store)
            tree |= {f"{entry.name}/{name}": value for name, value in below.items()}
        elif stat.S_ISLNK(status.st_mode):
            row += (os.readlink(entry),)
        else:
            row += status.st_mtime_ns, hashlib.sha256(Path(entry).read_bytes()).hexdigest()
            if not from_store:
                row += status.st_nlink, user_xattrs(Path(entry))
        tree[entry.name] = row
    return tree


def user_xattrs(path: Path) -> dict[str, bytes]:
    names = os.listxattr(path, follow_symlinks=False)
    return {name: os.getxattr(path, name) for name in names if name.startswith("user.")}


def expected(*steps, from_store: bool = False) -> dict[str, tuple]:
    """Describes the result of *steps* in an ordinary directory."""
    with tempfile.TemporaryDirectory() as top:
        umask = os.umask(0o022)
        try:
            for step in steps:
                step(Path(top))
        finally:
            os.umask(umask)
        return describe(Path(top), from_store=from_store)
