"""The handler of verify."""

from fs.integrity.restore_drill import ExpectedFile
from fs.types import Attr
from mount.control.handlers.files import process_files
from mount.control.handlers.restore_drill import RestoreDrillJob
from mount.node.commands.job import Job
from mount.node.commands.paths import files_below, key_of, walk
from mount.node.node import NO_STORE, Node
from mount.protocol.answers import ProcessedFiles
from mount.protocol.errors import Unsupported
from mount.protocol.requests import VerifyRequest

LOOKED_UP_AT_ONCE = 256


async def do_verify(node: Node, request: VerifyRequest, job: Job) -> ProcessedFiles:
    """Checks all copies of files, or runs a restore drill from one source."""
    if request.source == "peers":
        return await _drill_peers(node, request.path, job)
    if node.store is None or node.verifier is None:
        in_cluster = "this mount has no store to compare with; to check copies on other nodes, pass --from peers"
        raise Unsupported(NO_STORE if node.cluster is None else in_cluster)
    list_store = node.core.only_reads_store or not request.source
    files = await _files(node, request.path, list_store=list_store)
    if not request.source:
        for start in range(0, len(files), LOOKED_UP_AT_ONCE):
            some = files[start : start + LOOKED_UP_AT_ONCE]
            await node.copies.look_up([file.ino for _, file in some])
        return await process_files(job, files, node.verifier.verify)
    digests = node.core.objects.digests
    expected = [
        ExpectedFile(key_of(path), file.size, file.version, digests=digests(file.ino, file.version))
        for path, file in files
    ]
    return await RestoreDrillJob(job).read_store(node.store, key_of(request.path), expected)


async def _drill_peers(node: Node, top: bytes, job: Job) -> ProcessedFiles:
    """Tests whether files could be restored from the memory of other nodes alone."""
    cluster = node.require_cluster()
    locations = cluster.replicas.locations
    attr, _ = await walk(node.vfs, top)
    expected = [
        ExpectedFile(
            key_of(path),
            file.size,
            file.version,
            tuple(locations.replicas(file.ino)),
            locations.digests(file.ino, file.version),
        )
        async for path, file in files_below(node.vfs, top, attr, list_store=False)
    ]
    return await RestoreDrillJob(job).read_peers(cluster.names.peers, key_of(top), expected)


async def _files(node: Node, path: bytes, *, list_store: bool) -> list[tuple[bytes, Attr]]:
    attr, _ = await walk(node.vfs, path)
    return [file async for file in files_below(node.vfs, path, attr, list_store=list_store)]
