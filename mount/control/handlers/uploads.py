"""Handlers of the commands that the publisher answers: unsaved, persist, policy, `ls --store` and restore."""

from mount.node.commands.job import Job
from mount.node.commands.paths import key_of, walk
from mount.node.node import Node
from mount.node.reports.unsaved import open_only_here
from mount.protocol.answers import Answer, UnsavedAnswer
from mount.protocol.requests import Request, UnsavedRequest


async def ask_publisher[AnswerT: Answer](
    node: Node, request: Request[AnswerT], job: Job
) -> AnswerT:
    node.require_uploads()
    return job.pass_on(await node.coordinator.require(request, job=job))


async def do_unsaved(node: Node, request: UnsavedRequest, job: Job) -> UnsavedAnswer:
    if node.core.only_reads_store:
        await walk(node.vfs, request.path)
        return UnsavedAnswer()
    answer = await ask_publisher(node, request, job)
    if request.after_cookie <= 0 and not request.name:
        answer.unsaved[:0] = open_only_here(node, key_of(request.path))
    return answer
