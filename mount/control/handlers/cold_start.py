"""Handler of the prefetch that `ckptfs run` asks for after a cold start (mount.node.start_prefetch)."""

import trio

from mount.node.commands.job import Job
from mount.node.node import Node
from mount.node.start_prefetch import SharePlace, StartPrefetch
from mount.protocol.answers import Answer
from mount.protocol.requests import ColdStartRequest


async def do_cold_start(node: Node, request: ColdStartRequest, job: Job) -> Answer:
    cache, uploads = node.require_cache(), node.require_uploads()
    prefetch = StartPrefetch(node.core, cache, uploads, node.cluster, node.vfs.catalog)
    place = SharePlace(request.position, request.nodes)
    with prefetch.scope:
        if (save := await prefetch.find(request.names, place)) is not None:
            await prefetch.fetch(save, place, is_outdated=trio.Event())
    return Answer()
