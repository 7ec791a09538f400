"""Finds the shards of all ranks for a gateway. Other nodes would ask etcd for each directory."""

import stat

from fs.storage.object_metadata import key_part
from fs.threads import in_slices
from fs.types import Attr
from mount.node.commands.job import Job
from mount.node.commands.paths import PAGE_ENTRIES, walk
from mount.node.copies import LOST
from mount.node.node import Node
from mount.protocol.permissions import READ, SEARCH, caller
from mount.protocol.shards import ShardsAnswer, ShardsRequest


async def do_shards(node: Node, request: ShardsRequest, job: Job) -> ShardsAnswer:
    """Asks the elected node. Without its answer, no file is confirmed."""
    return await node.coordinator.ask(request) or ShardsAnswer()


async def find_shards(node: Node, request: ShardsRequest, job: Job) -> ShardsAnswer:
    """Runs on the elected node, which knows all names."""
    top, _ = await walk(node.vfs, request.path)
    index, user = node.core.index, caller.get()
    rows = node.vfs.catalog.scan(top.ino, request.after_cookie, PAGE_ENTRIES)
    inos, unstored = dict[str, int](), []
    async for row in in_slices(rows):
        attr: Attr | None = row.attr
        for name in request.below.split(b"/"):
            is_open = attr is not None and user.may(attr, READ | SEARCH)
            attr = index.child(attr.ino, name) if attr and is_open else None
        if attr is not None and stat.S_ISREG(attr.mode):
            inos[key_part(row.name)] = attr.ino
            if not node.core.objects.is_durable(attr.ino, attr.version):
                unstored.append(attr.ino)
    await node.copies.look_up(unstored)
    answer = ShardsAnswer(next_cookie=rows[-1].cookie if len(rows) == PAGE_ENTRIES else 0)
    async for directory, ino in in_slices(inos.items()):
        if (file := index.attr(ino)) and file.nlink and node.copies.state_of(file) != LOST:
            answer.sizes[directory] = file.size
    return answer
