"""Finds the contents in RAM that the store lacks, without etcd, and frees the others in an ended mount. Slow to import.

Invariants:
- The store has a version if the index records its upload, or if an object has its version, size and time.
- A version is superseded if a manifest names a later file in its place, and the store still has that whole save.
- RAM that a start may still take over loses only large contents that the store has, as in an eviction.
"""

import contextlib
import functools
import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from fs import presence
from fs.cache.arena import DATA, HELD
from fs.checkpoints.kinds import BESIDE_SAVES, SMALL_BYTES, WEIGHTS, kind_of
from fs.checkpoints.names import ASIDE, is_best, is_temporary, recognise
from fs.checkpoints.records import SeriesRecord, unpack
from fs.metadata.bucket_entries import path_of_key
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.metadata.usage import FileUse, usage_of
from fs.policy.rules import Policy, RetainMode
from fs.storage.base import (
    MANIFESTS,
    ListedObject,
    ObjectInfo,
    ObjectStore,
    StoreError,
    StoreRefused,
    as_directory,
)
from fs.storage.checksums import Digests, hash_file
from fs.storage.directory.attributes import is_plain
from fs.storage.manifests import ListedFile, Manifest, read_record
from fs.storage.object_metadata import parse_metadata
from fs.types import InodeNumber
from fs.writers.journal import open_inodes_in
from fs.writers.writes import role_in_job
from replicator.saves.cluster.held_names import read_names
from replicator.saves.keeper import FOLLOWED, NOTES
from replicator.saves.local_site import NOTE
from replicator.writeback.transfer.proof import head_or_none

UNSAVED = "unsaved"  # a folder in an arena that was set aside: its files under their paths
UNNAMED = "unnamed"  # a folder in UNSAVED
PARTIAL = ".partial"  # ends the name of a file that was still being written


class LeftVersion(NamedTuple):
    """One version of the file *node*. *paths*: its names in the arena. *version*: None if it was still open.

    *recorded*, *digests*: the keys of its uploads and its checksums, as far as the index has them.
    """

    paths: list[Path]
    keys: list[str]
    node: int
    version: int | None
    size: int
    mtime_ns: int
    recorded: list[str]
    digests: Digests | None

    @property
    def is_retired(self) -> bool:
        """Whether the file was replaced or deleted, and only a hold keeps this version."""
        return self.paths[0].parent.name == HELD


def folder_for(owner_id: str) -> str:
    """Returns the folder of the store for the files of a cluster. In their old places, they could undo later work."""
    return f"{UNSAVED}-{owner_id[:8]}"


def series_in(index: Index) -> list[SeriesRecord]:
    rows = index.db.execute("SELECT key,value FROM note WHERE key GLOB ?", (NOTE + "*",))
    others = NOTE + NOTES, NOTE + FOLLOWED
    return [unpack(SeriesRecord, data) for key, data in rows if key not in others]


def supersedes(manifest: Manifest, key: str, mtime_ns: int) -> bool:
    """Returns whether a safe checkpoint has a later file in the place of this one. Pure."""
    if any(map(is_best, key.split("/"))):
        return False  # the later job has not compared its best.pt with this one
    later = {
        file.path for file in (*manifest.files, *manifest.pointers) if file.mtime_ns > mtime_ns
    }
    if key in later:
        return True  # last.pt, or `latest`
    if manifest.is_fixed or not manifest.label:
        return False  # model_1.pt and model_2.pt may be different models
    # lr_1/step_4/w.pt supersedes lr_1/step_16/w.pt, but neither lr_2/step_16/w.pt nor lr_1/final/w.pt
    role = role_in_job(key)
    for path in later:
        before, label, _ = path.partition(manifest.label)
        if (
            label
            and key.startswith(before)
            and key.startswith(manifest.homes)
            and role_in_job(path) == role
        ):
            return True
    return False


class LeftoverFiles:
    """The contents in an *arena*. *store*: None if it cannot be read. Raises CkptfsError, OSError.

    Only `versions`, `keys_of` and `is_stored` may be used while the arena is mounted.
    """

    def __init__(self, arena: Path, index: Index, store: ObjectStore | None) -> None:
        index.index_names()
        self._arena = arena
        self._index = index
        self._objects = ObjectTable(index)
        self._store = store
        self._infos: dict[str, ObjectInfo | None] = {}

    @property
    def has_store(self) -> bool:
        """Whether the store has answered each request so far."""
        return self._store is not None

    def evict_stored(self) -> list[LeftVersion]:
        """Keeps the arena fit for a warm start. Returns the contents that the store may lack."""
        left = []
        for contents in self._contents():
            if not self.is_stored(contents):
                left.append(contents)
            elif contents.size > SMALL_BYTES:
                self._free(contents)
        return left

    def forget_stored(self) -> set[Path]:
        """Evicts large stored files from a copy of the index. Returns their paths, which stay in the arena."""
        stored = {
            one.paths[0]
            for one in self._contents()
            if one.size > SMALL_BYTES and len(one.paths) == 1 and not one.is_retired
            if not presence.is_symlink(one.paths[0]) and self.is_stored(one)
        }
        with self._index.transaction():
            for path in stored:
                self._index.set_cached(int(path.name), 0, 0)
        return stored

    def newer_files(self) -> list[LeftVersion]:
        """Returns the contents that the store lacks, unless it has a later save. Changes nothing."""
        everything, policy = self._contents(), Policy([])
        left = [
            one
            for one in everything
            if not (self.is_stored(one) or self._is_superseded(one, policy))
        ]
        if not left:
            return []
        # A job without a mount has saved step_9/w.pt since, and has written no manifest.
        roles = {role_in_job(key) for one in everything for key in one.keys}
        last_ns = max(one.mtime_ns for one in everything)
        is_outdated = any(
            listed.modified_ns > last_ns
            and kind_of(listed.key, size) is WEIGHTS
            and role_in_job(listed.key) in roles
            and (info := self._head(listed.key))
            and is_plain(info.etag)
            for size, objects in self._listed_by_size.items()
            for listed in objects
        )
        return [] if is_outdated else left

    def may_be_save(self, contents: LeftVersion) -> bool:
        """Returns whether a job might resume from a file. A replica may not know its name."""
        if contents.version is None or self._is_output(contents):
            return False
        keys = (key for key in contents.keys or [""] if ASIDE not in key.split("/"))
        return any(
            kind_of(key, contents.size) is WEIGHTS or (key and recognise(key)) for key in keys
        )

    def keep_only_unsaved(
        self, policy: Policy | None, rescued: Collection[Path] = ()
    ) -> list[LeftVersion]:
        """Returns the contents that stay, and names them in UNSAVED. No start can use the arena afterwards.

        *policy*: None if the store is that of another run now, whose saves supersede nothing. *rescued*: the paths
        of contents that the store's folder of unsaved files has.
        """
        links = [path for path in (self._arena / UNSAVED).rglob("*") if presence.is_file(path)]
        named: dict[tuple[int, int], list[Path]] = {}
        for link in links:
            named.setdefault(_identity(link), []).append(link)
        left = []
        for contents in self._contents():
            names = named.get(_identity(contents.paths[0]), [])
            is_stored = contents.paths[0] in rescued or self.is_stored(contents)
            if is_stored or (policy and self._is_superseded(contents, policy)):
                for link in names:
                    link.unlink()
                    with contextlib.suppress(OSError):
                        os.removedirs(link.parent)
                self._free(contents)
            else:
                left.append(contents)
                if not names:
                    self._name(contents)
        for path in list((self._arena / DATA).iterdir()):
            if (attr := self._index.attr(int(path.name))) is None or not attr.cached:
                _remove(path)  # some blocks of a download
        return left

    def _contents(self) -> list[LeftVersion]:
        return [contents for contents in self.versions() if contents.size]

    def versions(self) -> Iterator[LeftVersion]:
        """Yields the complete contents, also empty ones. A later step can add to the *paths* of an earlier one."""
        by_file: dict[tuple[int, int], LeftVersion] = {}
        for identity, contents in self._named_paths():
            if (first := by_file.setdefault(identity, contents)) is contents:
                yield contents
            else:
                first.paths.extend(contents.paths)

    def _named_paths(self) -> Iterator[tuple[tuple[int, int], LeftVersion]]:
        index, paths = self._index, ObjectKeys(self._index)
        saved = read_names(index) | {
            file.id: file.key for series in series_in(index) for file in series.files()
        }
        for path in (self._arena / DATA).iterdir():
            if (attr := index.attr(int(path.name))) is None or not attr.cached:
                continue
            status, keys = _status(path), paths.current_keys(attr.ino)
            state = status.st_size, status.st_mtime_ns
            # This node may not know the name, or that another one has renamed step_4.tmp/.
            if (key := saved.get(index.version_id(attr.ino, attr.version))) and key not in keys:
                keys = [*(old for old in keys if not any(map(is_temporary, old.split("/")))), key]
            version = attr.version if state == (attr.size, attr.mtime_ns) else None
            yield self._describe(path, status, keys, attr.ino, version)
        for path in (self._arena / HELD).glob("*-*"):
            ino, _, number = path.name.partition("-")
            if ino.isdigit() and number.isdigit():
                held, status = (InodeNumber(int(ino)), int(number)), _status(path)
                keys, node = [saved[held]] if held in saved else [], index.node_ids.node(held[0])
                yield self._describe(path, status, keys, node, held[1])

    def _describe(
        self, path: Path, status: os.stat_result, keys: list[str], node: int, version: int | None
    ) -> tuple[tuple[int, int], LeftVersion]:
        recorded = [row.key for row in self._objects.of(node) if row.version == version]
        digests = None if version is None else self._objects.digests(node, version)
        contents = LeftVersion(
            [path], keys, node, version, status.st_size, status.st_mtime_ns, recorded, digests
        )
        return (status.st_dev, status.st_ino), contents

    def _free(self, contents: LeftVersion) -> None:
        for path in contents.paths:
            if path.parent.name == DATA:
                with self._index.transaction():
                    self._index.set_cached(int(path.name), 0, 0)
            _remove(path)

    def keys_of(self, contents: LeftVersion) -> list[str]:
        """Returns the paths that a version gets in a folder of unsaved files."""
        is_open = self._index.node_ids.ino(contents.node) in self._open_inodes
        is_partial = contents.version is None or (is_open and not contents.is_retired)
        suffix = PARTIAL * (is_partial and not self._is_output(contents))
        return [key + suffix for key in contents.keys]

    @functools.cached_property
    def _open_inodes(self) -> set[InodeNumber]:
        """Such a file can have a version, because its writer has closed a duplicate of the descriptor."""
        return open_inodes_in(self._index)

    def _name(self, contents: LeftVersion) -> None:
        path, top = contents.paths[0], self._arena / UNSAVED
        paths = map(path_of_key, self.keys_of(contents))
        places = [top.joinpath(*map(os.fsdecode, names)) for names in paths if names]
        if not sum(_link(path, place) for place in places):
            _link(path, top / UNNAMED / path.name)

    def is_stored(self, contents: LeftVersion, outside: str | None = None) -> bool:
        """Returns whether the store has a version, or had it under its name until the user decided otherwise.

        *outside*: objects with this prefix do not count. Blocks, and does not use the index.
        """
        if contents.version is None:
            return False
        recorded = contents.recorded
        if recorded and (contents.is_retired or not set(recorded).isdisjoint(contents.keys[:1])):
            return True
        # in a cluster, only the elected node knows all uploads
        if any(self._has_version(key, contents) for key in (*contents.keys, *recorded)):
            return True
        keys = self._similar_keys(contents)
        return any(
            self._has_bytes(key, contents) for key in keys if not key.startswith(outside or ())
        )

    def _has_version(self, key: str, contents: LeftVersion) -> bool:
        if (info := self._head(key)) is None or info.size != contents.size:
            return False
        meta = parse_metadata(info.meta, info.size)
        return (meta.version, meta.mtime_ns) == (contents.version, contents.mtime_ns)

    def _has_bytes(self, key: str, contents: LeftVersion) -> bool:
        """Compares the checksums too: two shards of one save can agree in all else."""
        if (info := self._head(key)) is None or not self._has_version(key, contents):
            return False
        if (digests := contents.digests) is None:
            with contents.paths[0].open("rb") as file:
                digests, _ = hash_file(file.fileno(), contents.size)
        return digests == parse_metadata(info.meta, info.size).digests

    def _similar_keys(self, contents: LeftVersion) -> Iterator[str]:
        for listed in self._listed_by_size.get(contents.size, ()):
            later_s = listed.modified_ns // 10**9 - contents.mtime_ns // 10**9
            # a bucket lists the time of the upload
            if later_s == 0 or (later_s > 0 and self._store and not as_directory(self._store)):
                yield listed.key

    def _is_output(self, contents: LeftVersion) -> bool:
        """Returns whether a file has collected its bytes over time. The inode of a log does not record that."""
        usage = usage_of(self._index, contents.node)
        return any(kind_of(key, use=usage) in BESIDE_SAVES for key in contents.keys or [""])

    def _is_superseded(self, contents: LeftVersion, policy: Policy) -> bool:
        if self._is_output(contents) or FileUse.CONTINUED in usage_of(self._index, contents.node):
            return False  # a later traj.xtc lacks these frames
        if any(policy.rule_for(key).retain.mode is not RetainMode.MIRROR for key in contents.keys):
            return False  # the user wants older checkpoints too
        # Under all its names: `ln step_9/w.pt final.pt` makes an export.
        return bool(contents.keys) and all(
            any(
                supersedes(manifest, key, contents.mtime_ns)
                and all(map(self._has_file, manifest.files))
                for manifest in self._manifests
            )
            for key in contents.keys
        )

    def _has_file(self, file: ListedFile) -> bool:
        if not file.spare:
            return True
        now = self._head(file.path)
        is_weights = kind_of(file.path, file.size, in_save=True) is WEIGHTS
        if now and now.size > file.size and not is_weights:
            return True  # an output of that save has grown in place
        return any(
            info
            and (info.size, parse_metadata(info.meta, info.size).mtime_ns)
            == (file.size, file.mtime_ns)
            for info in map(self._head, (file.path, file.spare))
        )

    def _head(self, key: str) -> ObjectInfo | None:
        if key not in self._infos and self._store is not None:
            with self._in_doubt():
                self._infos[key] = head_or_none(self._store, key)
        return self._infos.get(key)

    @functools.cached_property
    def _listed_by_size(self) -> dict[int, list[ListedObject]]:
        """One page of a listing, which bounds the cost in a huge store."""
        by_size: dict[int, list[ListedObject]] = {}
        with self._in_doubt():
            for listed in self._store.list("", deep=True).objects if self._store else ():
                by_size.setdefault(listed.size, []).append(listed)
        return by_size

    @functools.cached_property
    def _manifests(self) -> list[Manifest]:
        manifests = []
        if (store := self._store) is not None:
            with self._in_doubt():
                for listed in store.list(f"{MANIFESTS}series/", deep=True).objects:
                    with contextlib.suppress(StoreRefused):
                        manifests.append(read_record(store, listed.key, Manifest))
        return list(filter(None, manifests))

    @contextlib.contextmanager
    def _in_doubt(self) -> Iterator[None]:
        """A failed request proves nothing. After an outage, no further one waits for the store."""
        try:
            yield
        except StoreRefused:
            pass
        except StoreError:
            self._store = None


def _status(path: Path) -> os.stat_result:
    return path.stat() if presence.exists(path) else path.lstat()  # its disk may be offline


def _identity(path: Path) -> tuple[int, int]:
    status = _status(path)
    return status.st_dev, status.st_ino


def _link(path: Path, link: Path) -> bool:
    try:
        link.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if presence.is_symlink(path):  # its relative target would not work there
            link.symlink_to(path.resolve())
        else:
            os.link(path, link)
    except OSError:  # a newer version has the name
        return False
    return True


def _remove(path: Path) -> None:
    """Removes a name of the arena. The last one takes its contents on a disk with it."""
    if presence.is_symlink(path) and path.lstat().st_nlink == 1:
        with contextlib.suppress(OSError):
            path.resolve().unlink()
    path.unlink()
