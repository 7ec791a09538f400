"""The lines of the control socket, which other releases must understand, and the table of commands."""

import json
import random

import pytest
import trio

from mount.control.handlers.table import HANDLERS
from mount.node.coordinator import Coordinator
from mount.node.elected.table import FUNCTIONS
from mount.protocol import answers, errors, requests, wire
from mount.protocol.commands import COMMANDS, FOR_USERS, FORWARDED, Permission
from mount.protocol.permissions import caller
from replicator.cluster.transport.messages import RunCommand

REQUESTS = [
    (requests.LsRequest(b"\xff", 7), {"command": "ls", "path": "/w==", "after_cookie": 7}),
    (requests.WaitRequest(until="replicated"), {"command": "wait", "until": "replicated"}),
    (requests.DrainRequest(0.0), {"command": "drain", "timeout_s": 0.0}),
    (requests.DrainRequest(confirm=True), {"command": "drain", "until": "confirmed"}),
    (requests.BringBackRequest(is_dry_run=True), {"command": "bring_back", "until": "planned"}),
    (requests.WhatifRequest(["a", "b"]), {"command": "whatif", "path": "YSxi"}),
    (requests.StatesRequest([1, 2]), {"command": "states", "path": "MSwy"}),
    (requests.FsyncRequest(123), {"command": "fsync", "path": "MTIz"}),
    (requests.RulesRequest(), {"command": "rules"}),
    (requests.RulesRequest([]), {"command": "rules", "path": "W10="}),
]
COUNTS = {"files": 2, "bytes": 9, "done": 1, "done_bytes": 4, "failed": 0}
UPLOADS = {
    "sent_bytes": 0,
    "pending_objects": 1,
    "pending_bytes": 5,
    "written_bytes": 0,
    "uploading": [],
    "troubles": [],
    "writing": "",
}
REPLIES = [
    (
        requests.WaitRequest(),
        answers.WaitAnswer([], 2, 0, True, answers.StoreProgress(1, 5)),
        {"timed_out": True, "counts": {"unsaved": 2, "skipped": 0}, "progress": UPLOADS},
    ),
    (
        requests.DrainRequest(),
        answers.DrainAnswer([], 1, 3, False, 2, 9),
        {
            "counts": {"unsaved": 1, "skipped": 3},
            "status": {"skipped_files": 2, "skipped_bytes": 9},
        },
    ),
    (
        requests.EvictRequest(),
        answers.EvictAnswer(kept=1),
        {"counts": {"evicted": 0, "evicted_bytes": 0, "kept": 1}},
    ),
    (
        requests.VerifyRequest(),
        answers.ProcessedFiles([], answers.FilesProgress(**COUNTS), {"dcp": 1}),
        {"counts": COUNTS, "status": {"formats": {"dcp": 1}}},
    ),
    (
        requests.WhatifRequest(["a"]),
        answers.WhatifAnswer(0, 0, []),
        {"status": {"files": 0, "bytes": 0, "paths": []}},
    ),
    (
        requests.StatesRequest([5]),
        answers.StatesAnswer({5: ("held", 8)}),
        {"status": {"5": ["held", 8]}},
    ),
    (requests.PersistRequest(), answers.PersistAnswer(0), {"counts": {"changes": 0}}),
    (
        requests.RestoreRequest(),
        answers.RestoreAnswer(1, 0),
        {"counts": {"files": 1, "bytes": 0, "skipped": 0, "earlier": 0}},
    ),
    (requests.FsyncRequest(5), answers.FsyncAnswer(True), {"timed_out": True}),
    (requests.BringBackRequest(), answers.BringBackAnswer(), {}),
    (requests.WaitRequest(), answers.Notice(), {"final": False}),
    (requests.WaitRequest(), answers.StoreProgress(1, 5), {"final": False, "progress": UPLOADS}),
    (
        requests.ScrubRequest(),
        answers.FilesProgress(**COUNTS),
        {"final": False, "progress": COUNTS},
    ),
    (
        requests.AccessRequest(),
        answers.AccessBatch(missed=3),
        {"final": False, "counts": {"missed": 3}},
    ),
]


def test_requests_keep_their_layout():
    for request, fields in REQUESTS:
        assert json.loads(wire.encode_request(request)) == fields
        assert wire.decode_request(json.dumps(fields | {"newer": 1}).encode(), COMMANDS) == request


def test_replies_keep_their_layout():
    for request, reply, fields in REPLIES:
        assert json.loads(wire.encode_reply(reply)) == fields
        assert wire.decode_reply(json.dumps(fields | {"newer": 1}).encode(), request) == reply


def error_in(line):
    with pytest.raises(errors.CommandError) as raised:
        wire.decode_reply(line, requests.LsRequest())
    return raised.type


def test_code_decides_the_class_of_an_error():
    for kind in (errors.CommandError, *errors.CommandError.__subclasses__()):
        assert error_in(wire.encode_reply(kind("permission denied.pt: lost"))) is kind
    assert error_in(b'{"error":"x","code":"newer"}') is errors.CommandError


def test_random_requests_are_refused_or_survive_forwarding():
    rng = random.Random(1)
    values = [None, True, -1, 1.5, "", "é", "MSwy", "W10=", "/w==", "confirmed", [], [1], {}]
    refused = 0
    for _ in range(3000):
        keys = rng.sample(
            ["path", "until", "timeout_s", "source", "after_cookie"], rng.randrange(3)
        )
        fields = {key: rng.choice(values) for key in keys}
        line = json.dumps(fields | {"command": rng.choice(list(COMMANDS)).command()}).encode()
        try:
            request = wire.decode_request(line, COMMANDS)
        except errors.InvalidRequest:
            refused += 1
        else:
            assert wire.decode_request(wire.encode_request(request), COMMANDS) == request, line
    assert 0 < refused < 3000


def test_other_users_have_only_the_harmless_commands():
    names = {kind.command() for kind, row in COMMANDS.items() if row.users is Permission.EVERYBODY}
    assert names == {"confirm", "runs", "shards"} | set(
        "status top ls unsaved policy nodes whatif preview wait verify checkpoints history".split()
    )
    for name in (b"accept", b"recovered", b"uploads", b"states", b"fsync"):
        with pytest.raises(errors.UnknownCommand):
            wire.decode_request(b'{"command":"%s"}' % name, FOR_USERS)


def test_each_command_has_its_functions():
    assert HANDLERS.keys() == set(FOR_USERS)
    assert FUNCTIONS.keys() == set(FORWARDED)


def test_other_nodes_run_only_forwarded_commands():
    ran = []

    def role(name):
        async def run(request):
            ran.append((name, request.command(), caller.get().uid))

        return run

    coordinator = Coordinator(None, None, None, None)
    coordinator._run_if_publisher, coordinator._run_if_keeper = role("publisher"), role("keeper")
    for name in (b"evict", b"peek", b"drain", b"rules", b"newer", b"wait", b"accept"):
        assert (
            trio.run(coordinator.answer_peer, RunCommand(b'{"command":"%s"}' % name, 7, ())) is None
        )
    assert ran == [("publisher", "wait", 7), ("keeper", "accept", 7)]
