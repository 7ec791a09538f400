"""Finds out whether uploads will free memory in a full arena, however long they take."""

import heapq
from typing import Any

from fs.cache.eviction_policy import EvictionClass
from fs.storage.retry import only_refuses
from fs.threads import in_slices
from fs.types import InodeNumber
from mount.node.coordinator import Coordinator
from mount.node.core import Core
from mount.node.uploads import Uploads
from mount.protocol.errors import CommandError
from mount.protocol.permissions import MOUNT_OWNER
from mount.protocol.requests import StatesRequest, UploadsRequest
from replicator.writeback.durability import HELD, LOCAL, UPLOADING

MAX_FILES = 200  # their states fit into one message
MIN_BYTES = 1 << 20  # a job's logs and metrics are always on their way, and make no room
SILENT_S = 1.0


async def expects_room(core: Core, uploads: Uploads, coordinator: Coordinator) -> bool:
    """Returns False if waiting cannot help: the store refuses, or only open, pinned or excluded files use the RAM."""
    sizes = await _closed_files(core, uploads)
    deleted_bytes = core.open_files.pins.deleted_bytes()
    if sum(sizes.values()) + deleted_bytes < MIN_BYTES:
        return False
    largest = heapq.nlargest(MAX_FILES, sizes, key=sizes.__getitem__)
    try:
        files = await coordinator.ask(StatesRequest(largest), user=MOUNT_OWNER)
        progress = await coordinator.ask(UploadsRequest(), user=MOUNT_OWNER)
    except CommandError:
        return False
    if files is None or progress is None:
        return True  # the elected node or etcd is silent
    status: dict[str, Any] = progress.status
    is_silent = uploads.metered_store.silent_for_s() > SILENT_S
    if not is_silent and only_refuses(status["troubles"]):
        return False
    # Held files and deleted checkpoints wait for other uploads. Without any, they would wait for ever.
    is_busy = bool(is_silent or status["uploading_count"] or status["trouble_count"])
    coming = (LOCAL, UPLOADING, HELD) if is_busy else (LOCAL, UPLOADING)
    freed = [sizes.get(number, 0) for number, (state, _) in files.states.items() if state in coming]
    return len(freed) > MAX_FILES // 2 or sum(freed) + deleted_bytes * is_busy >= MIN_BYTES


async def _closed_files(core: Core, uploads: Uploads) -> dict[InodeNumber, int]:
    """Returns the RAM of each file that could be evicted after its upload."""
    arena, sizes = core.open_files.arena, {}
    async for ino in in_slices(arena.inodes()):
        attr = core.index.attr(ino)
        if attr is None or not (attr.nlink and attr.cached) or core.open_files.is_open(ino):
            continue
        if uploads.schedule.eviction_class(ino) < EvictionClass.PINNED:
            sizes[core.index.node_ids.ino(ino)] = arena.allocated_bytes(ino)
    return {number: size_bytes for number, size_bytes in sizes.items() if size_bytes}
