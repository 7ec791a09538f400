"""The publisher's answers about files that only the object store has. mount.node.elected.trash has the invariants."""

import contextlib
import os
import posixpath
import secrets
import stat

from msgspec.structs import replace

from fs.checkpoints.names import ASIDE
from fs.errors import CkptfsError, FsError
from fs.metadata.bucket_entries import DIRECTORY_MODE, path_of_key
from fs.metadata.object_table import UNKNOWN_MTIME_NS
from fs.posix.names import ASIDE_PLACE
from fs.posix.vfs import Vfs
from fs.storage.base import HIDDEN
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import name_of_part
from fs.storage.trash import TrashEntry
from fs.threads import in_slices
from fs.types import PROVISIONAL, RENAME_NOREPLACE, ROOT_INO, Attr, Change, Op
from mount.node.commands.job import Job
from mount.node.commands.owners import (
    is_reachable,
    require_own,
    require_reachable,
    require_writable_place,
)
from mount.node.commands.paths import key_of, walk
from mount.node.elected.trash import UserTrash, is_below
from mount.node.node import Node
from mount.protocol.answers import Answer, RestoreAnswer, RetainedAnswer
from mount.protocol.errors import Denied, NoSuchFile
from mount.protocol.permissions import caller
from mount.protocol.requests import FollowRequest, RestoreRequest, RetainedRequest
from replicator.writeback.others.arrivals import NOBODY
from replicator.writeback.others.bucket_watch import BucketWatch
from replicator.writeback.planning.retained_folders import folder_owner
from replicator.writeback.planning.trash_contents import deletions_in

ASIDE_MODE = 0o755


async def list_retained(node: Node, request: RetainedRequest, job: Job) -> RetainedAnswer:
    """Returns the retained checkpoints and the trash at or below a path. Users see only their own."""
    require_reachable(node.vfs.index, key := key_of(request.path))
    return await UserTrash(node, key).reports()


async def restore(node: Node, request: RestoreRequest, job: Job) -> RestoreAnswer:
    """Restores a deleted path, or its missing files, and the missing directories above it."""
    publishing = None if node.cluster is None else node.cluster.publishing
    key, to = key_of(request.path), key_of(request.to)
    require_reachable(node.vfs.index, key)
    if not all(path_of_key(path) and HIDDEN not in path.split("/") for path in (key, to) if path):
        raise CkptfsError("it is no path that a file can have")
    deleted = UserTrash(node, key)
    if request.erases:
        if not (erased := await deleted.erase()):
            raise CkptfsError("the trash has none of your files there")
        return _answer(erased)
    await deleted.settle()
    async with contextlib.nullcontext() if publishing is None else publishing.restoring:
        return await _restore(node, deleted, key, to, imports=bool(request.imports))


async def follow(node: Node, request: FollowRequest, job: Job) -> Answer:
    """Makes a file match its object, if that is possible now."""
    if node.arrivals is not None and (row := node.core.objects.get(request.key)) is not None:
        with contextlib.suppress(CkptfsError):  # the node asks again
            await node.arrivals.follow(row.key, row, is_needed=True)
    return Answer()


async def _import(node: Node, key: str, *, imports: bool) -> RestoreAnswer:
    """Imports the objects at and below a path that another program has added."""
    assert node.arrivals is not None
    if key and node.cluster is not None:
        with contextlib.suppress(NoSuchFile, Denied):  # it may only not have been used yet
            attr, _ = await walk(node.vfs, name_of_part(key))
            await node.cluster.catalog.import_tree(attr.ino)
    arrivals, below = node.arrivals, f"{key}/".lstrip("/")
    keys = await arrivals.unknown_at(key)
    if not key:  # lookups find the rest, of which there may be millions
        keys = [one async for one in in_slices(keys) if arrivals.is_missed(one)]
    # The watch may have been faster than the command.
    shown = [one async for one in in_slices(list(arrivals.added)) if f"{one}/".startswith(below)]
    keys = [one async for one in in_slices(keys) if is_reachable(node.vfs.index, one)]
    shown = [one async for one in in_slices(shown) if is_reachable(node.vfs.index, one)]
    exists = not key or node.core.paths.find(key) is not None
    if key and not keys and not (shown and exists):
        raise CkptfsError("exists already" if exists else "neither the mount nor the store has it")
    if not imports:
        raise CkptfsError("another program has added it to the store; restore it without --to")
    sizes = await arrivals.add_all(keys)
    counted = {one: arrivals.added.pop(one, 0) for one in shown}
    sizes += (counted[one] for one in counted.keys() - {*keys})
    if isinstance(node.store_watch, BucketWatch):
        node.store_watch.copies.accept({*keys, *shown})
    return RestoreAnswer(len(sizes), sum(sizes))


def _answer(entries: list[TrashEntry], *, skipped: int = 0, earlier: int = 0) -> RestoreAnswer:
    files = [entry for entry in entries if not entry.is_directory]
    return RestoreAnswer(len(files), sum(file.size for file in files), skipped, earlier)


async def _restore(
    node: Node, deleted: UserTrash, path: str, to: str, *, imports: bool
) -> RestoreAnswer:
    """Restores the latest deletion at or below *path*, or copies it to the path *to*."""
    entries = await deleted.entries()
    # `restore run` must not bring back the checkpoints that its job has rotated.
    named = [one for one in entries if not one.is_rotated or is_below(path, one.checkpoint)]

    def is_missing(entry: TrashEntry) -> bool:
        return bool(to) or not deleted.has_returned(entry)

    deletions = [some for some in deletions_in(named or entries) if any(map(is_missing, some))]
    own = [some for some in deletions if any(map(deleted.is_own, some))]
    if not path or not deletions:  # the top of the mount has the deletions of all runs
        return await _import(node, path, imports=imports)
    chosen = (own or deletions)[0]
    is_earlier = chosen[0].deleted_ns < deleted.trash.undone_ns.get(path, 0)
    if is_earlier and not to and node.core.paths.find(path) is not None:
        text = "to restore files of earlier deletions, name them as `ckptfs ls --store` does"
        raise CkptfsError(f"it is restored already; {text}")
    keys = {one: to + one.key.removeprefix(path) if to else one.key for one in chosen}
    free = await _free_keys(node, deleted, keys)
    skipped = sum(
        not (one.is_directory or one in free or deleted.has_returned(one, key))
        for one, key in keys.items()
    )
    if skipped and all(one.is_directory for one in free):
        raise CkptfsError("newer files have its names; restore it beside them with --to")
    if not to:
        deleted.require_same_places(chosen, free)
    deleted.trash.restoring.update(chosen)
    try:
        await _restore_objects(node, deleted, dict(free))
        returned = [one for one in chosen if deleted.has_returned(one, keys[one])]
        if not to:
            deleted.trash.undone_ns[path] = chosen[-1].deleted_ns
            done = (one for one in returned if one.record_key)
            await deleted.trash.release([one for one in done if not (skipped and one.is_directory)])
    finally:
        deleted.trash.restoring.difference_update(chosen)
    earlier = sum(not one.is_directory for some in own[1:] for one in some)
    return _answer([one for one in returned if one in free], skipped=skipped, earlier=earlier)


async def _free_keys(
    node: Node, deleted: UserTrash, keys: dict[TrashEntry, str]
) -> dict[TrashEntry, str]:
    """Returns the entries that can return. Raises Denied unless the caller owns some, and could create them."""
    free, taken, objects = {}, set[str](), node.core.objects
    async for entry, key in in_slices(keys.items()):
        has_row = key != entry.copy and not entry.is_directory and objects.get(key) is not None
        if await deleted.look_up(key) is None and not has_row:
            free[entry] = key
        elif not deleted.has_returned(entry, key):
            taken.add(entry.checkpoint)  # old shards must not join a step_10/ that was saved again
    free = {
        one: key for one, key in free.items() if not one.checkpoint or one.checkpoint not in taken
    }
    own = {entry async for entry in in_slices(free) if deleted.is_own(entry)}
    above = {key async for entry in in_slices(own) for key in prefixes_above(entry.key)}
    has_files = any(not entry.is_directory for entry in own)
    async for entry, key in in_slices(list(free.items())):
        if entry not in own and entry.key not in above:
            if entry.checkpoint or entry.is_directory or not has_files:
                require_own(NOBODY)
            del free[entry]  # a colleague's eval.json stays in the trash
            continue
        if folder_owner(key) != entry.uid:  # else ckptfs has moved it there
            require_writable_place(node.vfs.index, key)
    return free


async def _restore_objects(node: Node, deleted: UserTrash, keys: dict[TrashEntry, str]) -> None:
    """Copies entries to some keys in the store, and shows them in the mount with the directories above them."""
    assert node.arrivals is not None
    infos = await deleted.require_copies(list(keys))
    # A retained object returns like one that another program has added.
    staying = [one for one, key in keys.items() if key == one.copy]
    await node.arrivals.forget(
        [one.key for one in staying if one.checkpoint or not one.is_directory]
    )
    directories = {key for entry, key in keys.items() if entry.is_directory}
    async for entry, key in in_slices(list(keys.items())):
        for above in prefixes_above(key) if key == entry.key else ():
            if above not in directories and node.core.paths.find(above) is None:
                directories.add(above)
                # A directory that was renamed has left no entry, and may have been private.
                private = replace(entry, key=above, copy="", mode=stat.S_IFDIR | stat.S_IRWXU)
                keys[deleted.former_directory(above, entry) or private] = above
    infos |= await deleted.require_copies([one for one in keys if one.is_directory and one.copy])
    for entry, key in sorted(keys.items(), key=lambda item: item[1]):
        if entry.is_directory and (node.core.objects.has_below(key) or await deleted.look_up(key)):
            await _restore_directory(node, key[:-1])  # other objects lie in it
            del keys[entry]
    await deleted.copy_back(keys, infos)
    async for entry, key in in_slices(keys.items()):
        attr = await deleted.look_up(key)
        if attr and entry.is_directory and entry.mtime_ns not in (UNKNOWN_MTIME_NS, attr.mtime_ns):
            await node.vfs.setattr(
                attr.ino, Change(mtime_ns=entry.mtime_ns), Op(attr.uid, attr.gid)
            )


async def _restore_directory(node: Node, path: str) -> Attr:
    """Returns a directory. If it is missing, creates it with the owner and mode that its object has."""
    vfs = node.vfs
    if not path:
        return vfs.getattr(ROOT_INO)
    if path == ASIDE:
        return await reserved_directory(vfs)
    above, name = posixpath.split(path)
    parent = await _restore_directory(node, above)
    if (attr := await vfs.lookup(parent.ino, name_of_part(name))) is None:
        op, mode = _access_of_deleted(node, path)
        attr = await vfs.mkdir(parent.ino, name_of_part(name), stat.S_IRWXU, op)
        attr = await vfs.setattr(attr.ino, Change(mode=mode, gid=op.gid), op)
    if not stat.S_ISDIR(attr.mode):
        raise CkptfsError(f"{path} is no longer a directory; rename it, and try again")
    return attr


def _access_of_deleted(node: Node, path: str) -> tuple[Op, int]:
    """Returns the owner and the mode for a directory that returns."""
    objects, root, user = node.core.objects, node.vfs.getattr(ROOT_INO), caller.get()
    model = objects.get(path + "/")
    if model is not None and stat.S_ISDIR(model.mode) and model.version != PROVISIONAL:
        return Op(model.uid, model.gid), model.mode
    # earlier releases deleted the objects of users' directories too
    is_own = not user.is_manager and not objects.inodes_of_others(path, user.uid)
    return Op(user.uid if is_own else root.uid, root.gid), DIRECTORY_MODE


async def reserved_directory(vfs: Vfs) -> Attr:
    """Returns the directory of checkpoints that are set aside, and creates it if necessary.

    Earlier releases let any user take its name. Such an entry is renamed.
    """
    op, top = Op(os.getuid(), os.getgid()), await vfs.lookup(*ASIDE_PLACE)
    if top is not None and top.uid == op.uid and stat.S_ISDIR(top.mode):
        return top
    try:
        if top is not None:
            other = ROOT_INO, f"{ASIDE}~{secrets.token_hex(4)}".encode()
            await vfs.rename(ASIDE_PLACE, other, RENAME_NOREPLACE, op)
        return await vfs.mkdir(*ASIDE_PLACE, ASIDE_MODE, op)
    except FsError:  # another command may have been faster
        if (top := await vfs.lookup(*ASIDE_PLACE)) is None or top.uid != op.uid:
            raise
        return top
