"""The copy of an ended mount or job on the local disk, which outlives a reboot. Standard library only.

    <CKPTFS_UNSAVED_DIR>/<hash of the base directory>/<name>/    mode 0700; like the run directory
      arena/ index/ config.json mountpoint
      files.json     the checksum and the times of each file; written last, so it marks a complete copy
      used           a mount has gone on from this copy

Invariants:
- A copy is marked as used before its mount reports that it serves. Such a copy is loaded only as an aside, so a reboot
  never undoes a later change. It stays until the store has its files, or until a newer copy is written.
- The file `on-disk` in a run directory proves that the copy is of this arena. No other copy is deleted unasked.
  The file is empty unless the copy is complete and up to date.
- A copy is written as NAME+new. Once it is synced, the last one becomes NAME+old, and from then on any process finishes
  the replacement. So a power cut leaves one of the two, unless the disk has no room for both.
- The caller has locked the run directory.
"""

import contextlib
import ctypes
import errno
import hashlib
import json
import os
import shutil
import socket
import stat
import sys
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from fs import presence
from fs.errors import CkptfsError
from fs.syscalls import libc
from mount.system import mounts
from mount.system.shared_state import AGENT_FILE, ASIDE, EARLIER_STATE, OWNERS_FILE, RESCUE_FILE

VARIABLE = "CKPTFS_UNSAVED_DIR"
FILES, USED = "files.json", "used"
NEW, OLD = "+new", "+old"  # no mount has such a name
MARK, TOP_FILE = "on-disk", "unsaved-dir"  # in the run directory
INDEX = "index/index.sqlite"
CHUNK_BYTES = 4 << 20
RESERVE_BYTES = 256 << 20  # for etcd and the system
_SMALL_FILES = ("config.json", "mountpoint", "job", AGENT_FILE, OWNERS_FILE, RESCUE_FILE)


def _own_top() -> Path:
    """Returns the directory that contains all copies of this user on this machine."""
    if configured := os.environ.get(VARIABLE):
        top = Path(os.path.realpath(configured))
        is_local = mounts.is_local(mounts.filesystem_of(top))
        return top if is_local else top / f"{socket.gethostname()}-{os.getuid()}"
    if os.getuid() == 0:
        return Path("/var/lib/ckptfs/.unsaved")
    # several nodes may share the home directory
    return Path(os.path.expanduser("~/.local/state/ckptfs"), socket.gethostname(), ".unsaved")


def record_top(run_path: Path) -> None:
    """Passes this process's CKPTFS_UNSAVED_DIR on to the command that unmounts."""
    with contextlib.suppress(OSError):  # a full RAM must stay mountable
        (run_path / TOP_FILE).touch(mode=0o600)
        (run_path / TOP_FILE).write_bytes(bytes(_own_top()))


def place_of(run_path: Path) -> Path:
    """Returns the path of the copy of a run directory."""
    recorded = b""
    with contextlib.suppress(FileNotFoundError):
        recorded = (run_path / TOP_FILE).read_bytes()
    top = Path(os.fsdecode(recorded)) if recorded else _own_top()
    place = top / _folder_name(run_path.parent) / run_path.name
    if os.path.exists(f"{place}{OLD}"):
        with contextlib.suppress(OSError):
            _finish(place)
    return place


def _folder_name(base: Path) -> str:
    return hashlib.sha256(bytes(base)).hexdigest()[:8]


def copies_in(base: Path) -> list[Path]:
    """Returns the complete copies of the run directories in *base*. Raises OSError."""
    folder = _own_top() / _folder_name(base)
    try:
        for old in folder.glob(f"*{OLD}"):
            _finish(folder / old.name.removesuffix(OLD))
        places = sorted(place for place in folder.iterdir() if not place.name.endswith(OLD))
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return []  # this user cannot have written one
    return list(filter(_is_complete, places))


def _is_complete(place: Path) -> bool:
    with contextlib.suppress(PermissionError):
        return presence.exists(place / FILES)
    return False


def not_copied(run_path: Path) -> list[Path]:
    """Returns those of a run directory and its asides that have data, and no copy that is up to date."""
    family = [run_path, *sorted(run_path.parent.glob(f"{run_path.name}{ASIDE}*"))]
    return [
        path
        for path in family
        if presence.exists(path / INDEX) and not (presence.exists(path / "job") or is_current(path))
    ]


def is_current(run_path: Path) -> bool:
    """Returns whether a run directory has a copy that is up to date."""
    with contextlib.suppress(OSError):
        return bool((run_path / MARK).read_bytes()) and _is_complete(place_of(run_path))
    return False


def note_change(run_path: Path) -> None:
    """Records that the copy of a run directory, if any, is out of date."""
    with contextlib.suppress(FileNotFoundError):
        os.truncate(run_path / MARK, 0)


def mark_used(run_path: Path) -> None:
    """Records that a mount goes on from its copy. One that is of another arena is set aside. Raises OSError."""
    if presence.exists(run_path / MARK) and _is_complete(place := place_of(run_path)):
        with contextlib.suppress(OSError):  # a disk without room for the mark still deletes
            note_change(run_path)
            (place / USED).touch(mode=0o600)
            _sync_directory(place)
            return
    remove(run_path)


def is_used(place: Path) -> bool:
    """Returns whether a mount has gone on from this copy."""
    return presence.exists(place / USED)


def has_room(run_path: Path) -> bool:
    """Returns whether the disk has room for all contents of an arena."""
    try:
        return _needed_bytes(run_path, _names_in(run_path, "arena")) <= _room_bytes(run_path)
    except OSError:
        return False


def write(run_path: Path, index: Path, skipped: Collection[Path]) -> None:
    """Copies a run directory, with the database *index*, and without the *skipped* files. Raises OSError."""
    place = place_of(run_path)
    if not presence.exists(run_path / MARK):
        remove(run_path)
    old, new = _erase_remains(place)
    names = [name for name in _names_in(run_path, "arena") if run_path / name not in skipped]
    names += [name for name in _SMALL_FILES if presence.exists(run_path / name)]
    if presence.is_dir(run_path / EARLIER_STATE):
        names += _names_in(run_path, EARLIER_STATE)
    sources = {name: run_path / name for name in names}
    for suffix in ("-wal", ""):
        if presence.exists(file := index.with_name(index.name + suffix)):
            sources[INDEX + suffix] = file
    if (needed_bytes := _needed_bytes(run_path, sources.values())) > _room_bytes(run_path):
        text = f"less than {(needed_bytes + RESERVE_BYTES) >> 20} MiB are free"
        raise OSError(errno.ENOSPC, text, str(place.parents[1]))
    if needed_bytes > _free_bytes(run_path):
        remove(run_path)
    try:
        (run_path / MARK).touch(mode=0o600)
        for directory in (place.parents[1], place.parent, new):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        files = _copy_all(sources, new, lambda: None)
        (new / f"{FILES}.new").write_text(json.dumps(files))
        if presence.is_dir(run_path / "arena/disk"):  # the files of --disk stay where they are
            _sync_filesystem(run_path / "arena/disk")
        _sync_filesystem(new)
        with contextlib.suppress(FileNotFoundError):
            place.rename(old)
    except BaseException:
        if not os.path.exists(old):
            with contextlib.suppress(OSError):
                erase(new)
        raise
    _finish(place)
    _mark(run_path)


def _finish(place: Path) -> None:
    """Gives a synced copy its name, and deletes the last one. Another process may do so at the same time."""
    _sync_directory(place.parent)
    with contextlib.suppress(FileNotFoundError):
        os.rename(f"{place}{NEW}", place)
    with contextlib.suppress(FileNotFoundError):
        (place / f"{FILES}.new").rename(place / FILES)
    for directory in filter(presence.exists, (place, place.parent)):
        _sync_directory(directory)
    shutil.rmtree(f"{place}{OLD}", ignore_errors=True)


def read(run_path: Path, on_progress: Callable[[], None]) -> list[str]:
    """Fills an empty run directory from its copy. Returns the damaged contents, which it leaves out.

    Raises OSError; CkptfsError if another file is damaged.
    """
    (run_path / TOP_FILE).unlink(missing_ok=True)
    place = place_of(run_path)
    try:
        files = {
            name: (int(checksum), (int(atime_ns), int(mtime_ns)))
            for name, (checksum, atime_ns, mtime_ns) in json.loads(
                (place / FILES).read_bytes()
            ).items()
        }
    except ValueError, TypeError, AttributeError:
        raise CkptfsError(f"{place / FILES}: damaged") from None
    # the index comes last, because it shows that the run directory has data
    sources = {name: place / name for name in files if _is_there(place / name)}
    sources = {name + ".new" * (name == INDEX): path for name, path in sources.items()}
    copied = {
        name.removesuffix(".new") if name == f"{INDEX}.new" else name: checksum
        for name, (checksum, _, _) in _copy_all(sources, run_path, on_progress).items()
    }
    damaged = [name for name, (checksum, _) in files.items() if copied.get(name) != checksum]
    for name in damaged:
        if not name.startswith("arena/"):
            raise CkptfsError(f"{place / name}: damaged")
        (run_path / name).unlink(missing_ok=True)
    for name in files.keys() - {*damaged, INDEX}:  # the disk may round times
        os.utime(run_path / name, ns=files[name][1], follow_symlinks=False)
    if is_used(place) and presence.is_dir(run_path / "arena/disk"):
        for path in [*run_path.glob("arena/data/*"), *run_path.glob("arena/held/*")]:
            if not presence.exists(path):  # the mount has deleted this file of --disk since
                path.unlink()
    (run_path / MARK).touch(mode=0o600)
    record_top(run_path)
    (run_path / f"{INDEX}.new").rename(run_path / INDEX)
    _mark(run_path)
    return damaged


def rename(run_path: Path, name: str) -> None:
    """Gives the copy of a run directory, if any, another name. Raises OSError."""
    if _is_complete(place := place_of(run_path)):
        place.rename(place.with_name(name))
        _sync_directory(place.parent)


def remove(run_path: Path) -> None:
    """Deletes the copy of this arena. That of an earlier one, which was never loaded, is set aside. Raises OSError."""
    if not presence.exists(run_path / MARK):
        rename(run_path, f"{run_path.name}{ASIDE}{time.strftime('%Y%m%dT%H%M%S')}-disk")
    note_change(run_path)
    _erase_remains(place := place_of(run_path))
    erase(place)
    (run_path / MARK).unlink(missing_ok=True)


def erase(place: Path) -> None:
    """Deletes a copy, also an incomplete one. Raises OSError."""
    if _is_complete(place):
        (place / FILES).unlink()
        _sync_directory(place)
    shutil.rmtree(place, ignore_errors=True)
    with contextlib.suppress(OSError):
        place.parent.rmdir()


def erase_unfinished(base: Path) -> None:
    """Deletes what killed jobs had begun to write more than a day ago."""
    for place in (_own_top() / _folder_name(base)).glob(f"*{NEW}"):
        with contextlib.suppress(OSError):
            if place.stat().st_mtime < time.time() - 86400:
                erase(place)


def _erase_remains(place: Path) -> tuple[Path, Path]:
    """Deletes what a killed `write` has left beside a copy. Returns the paths of the old and the new one."""
    erase(old := Path(f"{place}{OLD}"))
    erase(new := Path(f"{place}{NEW}"))
    return old, new


def _mark(run_path: Path) -> None:
    with contextlib.suppress(OSError):  # in a full RAM, the next stop copies the files again
        (run_path / MARK).write_text("current")


def _is_there(path: Path) -> bool:
    return presence.is_symlink(path) or presence.exists(path)


def _names_in(root: Path, directory: str) -> Iterator[str]:
    for entry in list(os.scandir(root / directory)):
        name = f"{directory}/{entry.name}"
        yield from _names_in(root, name) if entry.is_dir(follow_symlinks=False) else [name]


def _needed_bytes(root: Path, names: Iterable[str | Path]) -> int:
    statuses = [(root / name).lstat() for name in names]
    return 512 * sum({(each.st_dev, each.st_ino): each.st_blocks for each in statuses}.values())


def _free_bytes(run_path: Path) -> int:
    existing = next(filter(presence.exists, place_of(run_path).parents))
    return shutil.disk_usage(existing).free - RESERVE_BYTES


def _room_bytes(run_path: Path) -> int:
    """Like `_free_bytes`, if the last copy of this arena makes room."""
    has_copy = presence.exists(run_path / MARK) and _is_complete(place := place_of(run_path))
    return _free_bytes(run_path) + (_needed_bytes(place, _names_in(place, ".")) if has_copy else 0)


def _copy_all(
    sources: dict[str, Path], root: Path, on_progress: Callable[[], None]
) -> dict[str, tuple[int, int, int]]:
    """Copies files and symlinks with their hard links. Returns the checksum and the times of each name."""
    files: dict[str, tuple[int, int, int]] = {}
    first_names: dict[tuple[int, int], str] = {}
    for name, source in sources.items():
        status, path = source.lstat(), root / name
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        if (first := first_names.setdefault((status.st_dev, status.st_ino), name)) != name:
            os.link(root / first, path, follow_symlinks=False)
            files[name] = files[first]
            continue
        if stat.S_ISLNK(status.st_mode):
            path.symlink_to(target := os.readlink(source))
            checksum = zlib.crc32(os.fsencode(target))
        else:
            checksum = _copy_file(source, path, on_progress)
        files[name] = checksum, status.st_atime_ns, status.st_mtime_ns
    return files


def _copy_file(source: Path, path: Path, on_progress: Callable[[], None]) -> int:
    """Copies a file, and returns a checksum that does not depend on where its filesystem has holes."""
    with open(source, "rb", buffering=0) as old, open(path, "xb") as new:
        status = os.fstat(old.fileno())
        os.fchmod(new.fileno(), stat.S_IMODE(status.st_mode))
        checksum, offset = zlib.crc32(b"%d" % status.st_size), 0
        while (offset := _next_data(old.fileno(), offset)) < status.st_size:
            offset -= offset % CHUNK_BYTES
            data = os.pread(old.fileno(), min(CHUNK_BYTES, status.st_size - offset), offset)
            if data != bytes(len(data)):
                checksum = zlib.crc32(data, zlib.crc32(b"%d" % offset, checksum))
                _write_sparse(old.fileno(), new, data, offset)
            offset += CHUNK_BYTES
            on_progress()
        new.truncate(status.st_size)
    return checksum


def _write_sparse(source_fd: int, file: BinaryIO, data: bytes, offset: int) -> None:
    """Writes the chunk at *offset* without the holes of its source, so that it needs no more room than before."""
    start, end = offset, offset + len(data)
    while (start := _next_data(source_fd, start)) < end:
        stop = min(end, os.lseek(source_fd, start, os.SEEK_HOLE))
        file.seek(start)
        file.write(memoryview(data)[start - offset : stop - offset])
        start = stop


def _next_data(fd: int, offset: int) -> int:
    try:
        return os.lseek(fd, offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return sys.maxsize


def _sync_directory(directory: Path) -> None:
    with _opened(directory) as fd:
        os.fsync(fd)


def _sync_filesystem(directory: Path) -> None:
    with _opened(directory) as fd:
        if libc.syncfs(fd):
            raise OSError(code := ctypes.get_errno(), os.strerror(code), str(directory))


@contextlib.contextmanager
def _opened(directory: Path) -> Iterator[int]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)
