"""The directory of `--disk`: claims it for one mount, and cleans it.

    DIRECTORY/                 mode 0700
      ckptfs-RANDOM/           the files of one arena, which has a symlink `disk` to it
        owner.json             the run directory of that arena, and the boot

Invariants:
- Files are deleted only if their arena is discarded or gone: no arena links to them, not even a copy on the disk
  (mount.system.disk_copy), and no worker has them locked.
- A directory with anything else in it is refused, and stays as it is.
- A disk that fails does not prevent a mount. A wrong setting does.
"""

import contextlib
import errno
import fcntl
import json
import os
import re
import secrets
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from fs import presence
from fs.errors import CkptfsError
from mount.system import disk_copy, mounts

LINK, OWNER = "arena/disk", "owner.json"
_OURS = re.compile(r"ckptfs-[0-9a-f]{16}")
_OVERFLOW = re.compile(r"overflow-[0-9a-f]{16}")  # fs.cache.local_disk.overflow uses the same link
_FAILURES = (errno.EIO, errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.EUCLEAN)


def claim(run_path: Path, directory: str) -> None:
    """Links the arena to its part of *directory* ("": none), and deletes abandoned ones. Raises CkptfsError."""
    before = linked(run_path)
    if before is not None and _OVERFLOW.fullmatch(before.name):
        if _has_files_on_disk(run_path):
            if directory:
                raise CkptfsError(
                    f"files of the last job are still in {before}: run once without --disk, which uploads them"
                )
            return
        discard(run_path)
        (run_path / LINK).unlink()
        before = None
    wanted = os.path.realpath(directory) if directory else ""
    name = f"ckptfs-{secrets.token_hex(8)}" if before is None else before.name
    if before is not None and str(before.parent) != wanted:
        is_moved = bool(wanted) and os.path.isdir(f"{wanted}/{name}")
        if _has_files_on_disk(run_path) and os.path.isdir(before) and not is_moved:
            raise CkptfsError(
                f"files of the last mount are on the disk {before.parent}: pass --disk {before.parent}, or delete all "
                f"of its files with `ckptfs umount {run_path.name} --discard`"
            )
        if not is_moved:
            discard(run_path)
    if not wanted:
        if before is not None and not _has_files_on_disk(run_path):
            (run_path / LINK).unlink()
        return
    with _failures_ignored(wanted):
        check(wanted)
        Path(wanted).mkdir(mode=0o700, exist_ok=True)
        with _locked(Path(wanted), fcntl.LOCK_EX):
            _remove_abandoned(run_path, Path(wanted), name)
            _link(run_path, Path(wanted, name))
            os.chmod(wanted, 0o700)
            _prepare(run_path, Path(wanted, name))
    _link(run_path, Path(wanted, name))


def check(directory: str) -> None:
    """Raises CkptfsError if a directory cannot be the disk of any mount. Changes nothing. Raises OSError."""
    path = Path(os.path.realpath(directory))
    if not mounts.is_local(kind := mounts.filesystem_of(path)):
        raise CkptfsError(f"disk {path}: {kind} is not a local disk; choose one with ext4 or XFS")
    for above in path.parents:
        if _OURS.fullmatch(above.name) or (above == path.parent and _is_claimed(above)):
            raise CkptfsError(
                f"disk {path}: lies in the directory of another mount's disk; choose one beside it"
            )
    if not presence.exists(path):
        if not presence.is_dir(path.parent):
            raise CkptfsError(
                f"disk {path}: {path.parent} does not exist; mount the disk, or create it"
            )
        return
    if not presence.is_dir(path):
        raise CkptfsError(f"disk {path}: not a directory; name one on a filesystem of that disk")
    if path.stat().st_uid != os.geteuid():
        raise CkptfsError(f"disk {path}: belongs to another user; choose a new directory")
    for name in sorted(os.listdir(path)):
        if name != "lost+found" and not (_OURS.fullmatch(name) and presence.is_dir(path / name)):
            raise CkptfsError(
                f"disk {path}: contains {name!r}, which is not from ckptfs; choose a new or empty directory"
            )


def _is_claimed(directory: Path) -> bool:
    with contextlib.suppress(OSError):
        names = filter(_OURS.fullmatch, os.listdir(directory))
        return any(presence.exists(directory / name / OWNER) for name in names)
    return False


def linked(run_path: Path) -> Path | None:
    """Returns the directory with an arena's files on the disk; None if it has no disk."""
    try:
        return (run_path / LINK).readlink()
    except OSError:
        return None


def used_bytes(run_path: Path) -> int:
    """Returns how much an arena has on its disk."""
    total, own = 0, linked(run_path)
    with contextlib.suppress(OSError):
        for entry in () if own is None else own.glob("*.data"):
            total += entry.lstat().st_blocks * 512
    return total


def discard(run_path: Path) -> None:
    """Deletes an arena's files on the disk. If the disk has failed, the next mount does."""
    own = linked(run_path)
    if own is not None and (_OURS.fullmatch(own.name) or _OVERFLOW.fullmatch(own.name)):
        shutil.rmtree(own, ignore_errors=True)


@contextlib.contextmanager
def _failures_ignored(directory: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _FAILURES:  # the worker reports these
            raise CkptfsError(
                f"disk {directory}: {error.strerror}; choose another directory"
            ) from None


@contextlib.contextmanager
def _locked(directory: Path, operation: int) -> Iterator[None]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, operation)
        yield
    finally:
        os.close(fd)


def _has_files_on_disk(run_path: Path) -> bool:
    for kind in ("data", "held"):
        with contextlib.suppress(FileNotFoundError), os.scandir(run_path / "arena" / kind) as names:
            if any(entry.is_symlink() for entry in names):
                return True
    return False


def _link(run_path: Path, own: Path) -> None:
    if linked(run_path) != own:
        spare = run_path / f"{LINK}.new"
        spare.unlink(missing_ok=True)
        spare.symlink_to(own)
        spare.rename(run_path / LINK)


def _prepare(run_path: Path, own: Path) -> None:
    own.mkdir(mode=0o700, exist_ok=True)
    own.chmod(0o700)
    spare = own / f"{OWNER}.new"
    spare.write_text(json.dumps({"run_dir": str(run_path), "boot_id": _boot_id()}))
    os.utime(spare, ns=(1, 1))
    if spare.stat().st_mtime_ns != 1:
        raise CkptfsError(
            f"disk {own.parent}: its filesystem rounds times; choose one with ext4 or XFS"
        )
    spare.rename(own / OWNER)


def _remove_abandoned(run_path: Path, directory: Path, own_name: str) -> None:
    """Deletes the files of arenas that are gone. Raises CkptfsError if another mount has files here."""
    others = [
        each for each in directory.iterdir() if _OURS.fullmatch(each.name) and each.name != own_name
    ]
    for other in others:
        user = _user_of(other)
        try:
            if user is None:
                with _locked(other, fcntl.LOCK_EX | fcntl.LOCK_NB):
                    _remove_and_report(other)
            elif _family(user) != _family(run_path):
                raise CkptfsError(
                    f"disk {directory}: belongs to the mount {user.name}; give each mount a directory of its own"
                )
        except BlockingIOError:
            raise CkptfsError(
                f"disk {directory}: belongs to a mount in another container; give each mount a directory of its own"
            ) from None


def _remove_and_report(files: Path) -> None:
    sizes = [file.lstat().st_size for file in files.glob("*.data")]
    shutil.rmtree(files)
    if sizes:
        text = (
            f"disk {files.parent}: deleted the files of an earlier mount ({len(sizes)}, {sum(sizes) >> 20} MiB): their "
            "names were in RAM, which a reboot clears; copies on other nodes and in the store remain"
        )
        print(f"ckptfs: warning: {text}", file=sys.stderr, flush=True)


def _user_of(files: Path) -> Path | None:
    """Returns the run directory whose arena links to these files, or None."""
    try:
        owner = json.loads((files / OWNER).read_bytes())
        base, boot_id = Path(owner["run_dir"]).parent, owner["boot_id"]
    except FileNotFoundError, ValueError, LookupError, TypeError:
        return None
    runs = [*base.iterdir()] if boot_id == _boot_id() and presence.is_dir(base) else []
    runs += disk_copy.copies_in(base)
    users = (run for run in runs if (own := linked(run)) and own.name == files.name)
    return next((base / run.name for run in users), None)


def _family(run_path: Path) -> Path:
    """Returns the same for an arena and for those that `--set-aside` has renamed."""
    return run_path.with_name(run_path.name.partition(".aside-")[0])


def _boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
