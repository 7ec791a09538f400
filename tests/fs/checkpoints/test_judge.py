"""Tests of fs.checkpoints.judge."""

import pickle
import random

import pytest

from fs.checkpoints.judge import is_examined, judge, judge_file
from tests.fs.checkpoints.test_checkpoint_formats import archive

SHARDS = {"__0_0.distcp": archive(), ".metadata": pickle.dumps(["__0_0.distcp"], 4)}


def objection_to(files):
    verdicts = {
        key: judge_file(key, len(data), lambda at, length, data=data: data[at : at + length])
        for key, data in files.items()
        if is_examined(key)
    }
    return judge({key: len(data) for key, data in files.items()}, verdicts)


@pytest.mark.parametrize(
    ("files", "state"),
    [
        ({"a.pt": archive(), "DONE": b""}, "whole"),
        (SHARDS | {"__1_0.distcp": b""}, "whole"),
        ({"a.msgpack": b"\x80\x02 raw tensors"}, "whole"),
        ({"a.pt": archive()[:-1]}, "proof"),
        ({"a.pt": archive(saved=2)}, "proof"),
        (SHARDS | {"__0_0.distcp": b"", "b.pt": archive()}, "proof"),
        ({".metadata": SHARDS[".metadata"]}, "proof"),
        ({"a.pt": archive(), "trainer_state.json": b""}, "proof"),
        ({"a.pt": b"written by another program"}, "doubt"),
        ({"a.pt": archive(), "b.pt": b""}, "doubt"),
        ({"a.pt": archive(), "config.json": b'{"a": '}, "doubt"),
        ({"a.pt": archive(), "b.pt.tmp": archive()}, "doubt"),
        ({"a": b"", "b": b""}, "doubt"),
    ],
)
def test_only_what_no_program_can_load_is_proof(files, state):
    found = objection_to(files)
    assert ("whole" if found is None else "proof" if found.is_proof else "doubt") == state


def test_a_doubt_never_hides_proof():
    rng = random.Random(0)
    for _ in range(50):
        cut = archive()[: rng.randrange(30, len(archive()))]
        found = objection_to({rng.choice("az") + ".pt": cut, "m.json": b"{", "m.tmp": b"1"})
        assert found.is_proof
        assert found.key.endswith(".pt")
