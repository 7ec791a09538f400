"""The publisher's answers about checkpoints that only the object store has.

Invariant: a deleted checkpoint is restored only if a rule retains it. Others may be about to leave the store.
"""

import contextlib
import os
import posixpath
import secrets
import stat
from functools import partial

from fs.checkpoints.names import ASIDE
from fs.errors import CkptfsError, FsError
from fs.metadata.bucket_catalog import BucketCatalog
from fs.metadata.bucket_entries import DIRECTORY_MODE
from fs.posix.names import ASIDE_PLACE
from fs.posix.vfs import Vfs
from fs.storage.object_metadata import name_of_part
from fs.threads import in_slices
from fs.types import PROVISIONAL, RENAME_NOREPLACE, ROOT_INO, Attr, Change, Op
from mount.node.commands.job import Job
from mount.node.commands.owners import has_own_objects, require_own_objects, require_reachable
from mount.node.commands.paths import key_of, walk
from mount.node.node import Node
from mount.protocol.answers import Answer, RestoreAnswer, RetainedAnswer, RetainedReport
from mount.protocol.errors import Denied, NoSuchFile
from mount.protocol.permissions import caller
from mount.protocol.requests import FollowRequest, RestoreRequest, RetainedRequest
from replicator.writeback.others.bucket_watch import BucketWatch

ASIDE_MODE = 0o755


async def list_retained(node: Node, request: RetainedRequest, job: Job) -> RetainedAnswer:
    """Returns the retained checkpoints at or below a path. Users see only their own."""
    key, index, differences = (
        key_of(request.path),
        node.vfs.index,
        node.require_uploads().differences,
    )
    require_reachable(index, key)
    await differences.update()
    found = await differences.retention.checkpoints(key, partial(has_own_objects, index))
    return RetainedAnswer([RetainedReport(*each) for each in found])


async def restore(node: Node, request: RestoreRequest, job: Job) -> RestoreAnswer:
    """Restores a deleted path, or its missing files, and the missing directories above it."""
    publishing = None if node.cluster is None else node.cluster.publishing
    async with contextlib.nullcontext() if publishing is None else publishing.restoring:
        return await _restore(node, key_of(request.path), imports=request.imports)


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
    keys, shown = await _reachable(node, keys), await _reachable(node, shown)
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


async def _reachable(node: Node, keys: list[str]) -> list[str]:
    """Leaves out the keys in directories that the caller may not enter."""
    reachable = []
    async for key in in_slices(keys):
        with contextlib.suppress(Denied):
            require_reachable(node.vfs.index, key)
            reachable.append(key)
    return reachable


async def _restore(node: Node, key: str, *, imports: bool) -> RestoreAnswer:
    uploads = node.require_uploads()
    transfer, differences = uploads.transfer, uploads.differences
    require_reachable(node.vfs.index, key)
    await differences.update()
    has_path = transfer.paths.find(key) is not None
    found = in_slices(transfer.objects.at_or_below(key) if key else ())
    objects = [each async for each in found if transfer.paths.find(each.key) is None]
    if not objects:
        return await _import(node, key, imports=imports)
    require_own_objects(node.vfs.index, objects)
    if differences.count(key):
        raise CkptfsError("it is being changed in the store; try again")
    checked = await uploads.object_check.check(objects)
    if checked.missing or checked.unknown:
        error = next(iter(checked.unknown.values()), "it was deleted or replaced there")
        raise CkptfsError(f"the store does not have all of it: {error}")
    require_own_objects(node.vfs.index, objects)  # the directories may have changed
    directory, name = posixpath.split(key)
    parent = await _restore_directory(node, directory)
    is_displaced = differences.retention.taken_directory(objects[0]) is not None
    if is_displaced or (transfer.paths.find(key) is not None) != has_path:
        raise CkptfsError("its directory was changed in the meantime; try again")
    require_reachable(node.vfs.index, key)
    await _restore_names(node, parent.ino, name_of_part(name))
    files = [found for found in objects if not found.key.endswith("/")]
    return RestoreAnswer(len(files), sum(each.size for each in files))


async def _restore_names(node: Node, parent: int, name: bytes) -> None:
    """Creates a name in a directory, and all names below it, from the object store."""
    if node.cluster is not None and node.cluster.publishing is not None:
        await node.cluster.publishing.restore(parent, name)
        return
    assert isinstance(node.bucket, BucketCatalog)
    if node.core.index.child(parent, name) is not None:
        raise CkptfsError("exists already")
    await node.bucket.restore(parent, name)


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
