"""Each kind of mount gives the recorded answer to each request: refusals, states and keys. It may add keys.

After an intended change, `python -m tests.mount.control.test_answers` records them again.
"""

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from fs.types import Op
from mount.control.client_job import ClientJob
from mount.protocol import wire
from mount.protocol.permissions import Caller, caller
from tests.mount.control.lib import request_of
from tests.support.virtual.cluster import run

RECORDED = Path(__file__).with_name("answers.jsonl")
USER = 1000
KINDS = ("ram", "durable", "read-only", "elected", "member", "publisher", "uploader")
# their values depend on time, on chance or on the machine
VOLATILE = re.compile(
    r".*_(ns|s)|etcd_.*|ino|generation|(used|free|memory|peer_sent|peer_received)_bytes|metadata|activity|version|address"
    r"|under_replicated_.*"  # a count can fall between the snapshot of an open log and its copy
)
REQUESTS = [
    ("status", "", {}),
    ("top", "", {}),
    ("access", "", {"timeout_s": 0.1}),
    ("ls", "run", {}),
    ("ls", "private", {}),
    ("ls", "missing", {}),
    ("nodes", "", {}),
    ("whatif", "", {"nodes": ["n00"]}),
    ("whatif", "", {"nodes": ["n00", "n01"]}),
    ("whatif", "", {"nodes": ["other"]}),
    ("rules", "", {}),
    ("checkpoints", "", {}),
    ("unsaved", "", {}),
    ("unsaved", "missing", {}),
    ("policy", "run/step_1.pt", {}),
    ("policy", "run/step_9.pt", {}),
    ("verify", "run/step_1.pt", {}),
    ("verify", "run/step_1.pt", {"source": "durable"}),
    ("verify", "run/step_1.pt", {"source": "peers"}),
    ("wait", "run/step_1.pt", {"timeout_s": 5}),
    ("wait", "run/step_1.pt", {"timeout_s": 5, "until": "replicated"}),
    ("wait", "", {"timeout_s": 1}),
    ("wait", "", {"timeout_s": 1, "until": "replicated"}),
    ("wait", "missing", {"timeout_s": 1}),
    ("persist", "run/step_1.pt", {}),
    ("persist", "private", {}),
    ("retained", "", {}),
    ("restore", "run/step_1.pt", {}),
    ("restore", "run/step_0.pt", {}),
    ("bring_back", "run", {"is_dry_run": True}),
    ("undo", "run", {"is_dry_run": True}),
    ("scrub", "run/step_1.pt", {}),
    ("peek", "run/step_1.pt", {"length": 3}),
    ("evict", "run", {}),
    ("evict", "run/step_1.pt", {}),
    ("ls", "run/step_1.pt", {}),
    ("prefetch", "run/step_1.pt", {}),
    ("fsync", "", {"ino": 1}),
    ("drain", "", {"timeout_s": 1, "confirm": True}),
]


def without_volatile(value):
    if isinstance(value, dict):
        return {
            key: "*" if VOLATILE.fullmatch(key) else without_volatile(each)
            for key, each in value.items()
        }
    if isinstance(value, list):
        return [without_volatile(each) for each in value]
    return "*" if isinstance(value, str) and value.startswith("/") else value


def contains(found, recorded):
    if isinstance(recorded, dict):
        return isinstance(found, dict) and all(
            key in found and contains(found[key], each) for key, each in recorded.items()
        )
    if isinstance(recorded, list):
        return len(found) == len(recorded) and all(map(contains, found, recorded, strict=False))
    return found == recorded


async def last_line(node, request, uid):
    """Returns the answer as a client of the control socket gets it."""
    lines = []

    async def send_all(line):
        lines.append(json.loads(line))

    async def execute():
        caller.set(Caller(uid))
        job = ClientJob(node.parts.vfs.index, SimpleNamespace(send_all=send_all))
        await job.run(node._control._execute(wire.encode_request(request), job))

    await node.worker.call(execute)
    return without_volatile(lines[-1])


def answers_of(kind):
    async def story(cluster):
        node = await cluster.add()
        if kind in KINDS[3:]:
            assert await cluster.elected() is node
            other = await cluster.add()
            node = other if kind in ("member", "uploader") else node
        await node.makedirs("run", op=Op(USER, USER))
        await node.write("run/step_1.pt", b"weights", Op(USER, USER))
        await node.symlink("step_1.pt", "run/link", Op(USER, USER))
        await node.makedirs("private", 0o700)
        await node.write("private/notes.txt", b"text")
        await cluster.sleep(60)
        if kind == "read-only":
            node = await cluster.add(read_only=True)
        else:
            node.append(await node.open("private/open.txt"), b"more")
            node.append(await node.open("run/open.txt", op=Op(USER, USER)), b"more")
        answers = {}
        for command, path, fields in REQUESTS:
            for uid in (USER, 0):
                await cluster.sleep(0.2)
                request = request_of(command, path.encode(), **fields)
                name = f"uid {uid}: {command} /{path} {fields or ''}".strip()
                answers[name] = await last_line(node, request, uid)
        return answers

    has_store = kind in ("durable", "read-only", "publisher", "uploader")
    single = {"cluster": ""} if kind in KINDS[:3] else {}
    return run(story, has_store=has_store, is_traced=False, **single)


@pytest.mark.parametrize("kind", KINDS)
def test_answers_are_the_recorded_ones(kind):
    rows = map(json.loads, RECORDED.read_text().splitlines())
    recorded = {request: answer for request, kinds, answer in rows if kind in kinds.split()}
    found = answers_of(kind)
    assert found.keys() == recorded.keys()
    changed = [request for request in found if not contains(found[request], recorded[request])]
    assert {each: found[each] for each in changed} == {each: recorded[each] for each in changed}


if __name__ == "__main__":
    by_kind = {kind: answers_of(kind) for kind in KINDS}
    with RECORDED.open("w") as file:
        for request in by_kind["ram"]:
            alike = {}
            for kind, answers in by_kind.items():
                alike.setdefault(json.dumps(answers[request]), []).append(kind)
            for answer, kinds in alike.items():
                print(json.dumps([request, " ".join(kinds), json.loads(answer)]), file=file)
