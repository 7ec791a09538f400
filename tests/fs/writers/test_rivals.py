"""Which process of another node has taken over the saves of a process. Its node was last seen at the time 100."""

import pytest

from fs.checkpoints.records import replace
from fs.writers.rivals import find_takeover, without_step
from fs.writers.writes import FileRead, Kind, Write, Writer

SEEN_NS = 100


def process(arena, born_ns, changes, **fields):
    """*changes*: keys, or "SOURCE>KEY" for a rename. They follow the start, one in each unit of time."""
    writer, writes = (arena, born_ns), []
    for at_ns, change in enumerate(changes.split(), born_ns + 1):
        source, _, key = change.rpartition(">")
        kind = Kind.MOVE if source else Kind.FILE
        writes.append(Write(writer, kind, key, at_ns, at_ns, size=1 << 24, source=source))
    return Writer(writer, 1, "python", born_ns, writes=tuple(writes), **fields)


def takeover(old, other, *local):
    return find_takeover(old, [old, *local], [other], SEEN_NS)


@pytest.mark.parametrize(
    ("own", "theirs"),
    [
        ("run/step_3/rank_1.pt", "run/step_9/rank_1.pt"),
        ("run/step_1/rank_1.pt", "run/step_2/rank_1.pt"),
        ("run/ckpt_rank1_step3.pt", "run/ckpt_rank1_step4.pt"),
        ("run/epoch=3-loss=0.52.ckpt", "run/epoch=4-loss=0.4.ckpt"),
        ("run/last.pt", "run/last.pt"),
        ("run/a.pt run/a.pt", "run/a.pt"),
        ("run/tmpx run/tmpx>run/last.pt", "run/tmpy run/tmpy>run/last.pt"),
        (
            "run/tmp-checkpoint-3/model.pt run/tmp-checkpoint-3/>run/checkpoint-3/",
            "run/tmp-checkpoint-4/model.pt run/tmp-checkpoint-4/>run/checkpoint-4/",
        ),
    ],
)
def test_a_later_process_that_writes_the_same_names_is_a_rival(own, theirs):
    old, other = process(1, 10, own), process(2, 200, theirs)
    assert takeover(old, other) == (other, takeover(old, other).key, frozenset())
    assert takeover(process(1, 150, own), other) is None  # it has started during the outage too


@pytest.mark.parametrize(
    ("own", "theirs"),
    [
        ("run/step_3/rank_1.pt", "run/step_4/rank_0.pt"),
        ("run/step_3/rank_3.pt", "run/step_4/rank_4.pt"),
        ("run/rank_1/step_3/model.pt", "run/rank_2/step_3/model.pt"),
        ("run_1/step_3/model.pt", "run_2/step_4/model.pt"),
        ("exp1/last.pt", "exp2/last.pt"),
        ("run/model_1.pt run/model_2.pt", "run/model_3.pt"),
        ("run/step_3/model.pt run/best.pt run/best.pt", "run/best.pt"),
        ("data/cache.pt one/last.pt", "data/cache.pt two/last.pt"),
    ],
)
def test_other_ranks_and_other_jobs_are_no_rivals(own, theirs):
    assert takeover(process(1, 10, own), process(2, 200, theirs)) is None


def test_an_earlier_process_is_a_rival_only_if_it_has_resumed():
    old, other = process(1, 10, "run/w1.bin run/w2.bin"), process(2, 200, "run/w2.bin run/w2.bin")
    assert takeover(old, other)
    assert takeover(old, replace(other, born_ns=10)) is None
    spare = process(2, 200, "run/w3.bin", reads=(FileRead("run/w2.bin", 12, 200),))
    assert takeover(old, replace(spare, born_ns=5)).key == "run/w3.bin"


def test_a_process_that_has_only_loaded_gets_the_names_to_avoid():
    reader = process(1, 10, "", loaded=("run/step_3/rank_1.pt",))
    found = takeover(reader, process(2, 200, "run/step_4/rank_1.pt"))
    assert found.names == {without_step("run/step_7/rank_1.pt")}


@pytest.mark.parametrize(
    ("name", "second", "is_replaced"),
    [("python", "one/last.pt", True), ("bash", "one/last.pt", False), ("python", "b.pt", False)],
)
def test_a_parent_is_replaced_if_it_forks_for_each_save(name, second, is_replaced):
    parent = replace(process(1, 10, ""), name=name)
    forks = [
        process(1, born_ns, key, parent=parent.id, ended_ns=born_ns + 5)
        for born_ns, key in ((20, "one/last.pt"), (30, second))
    ]
    assert bool(takeover(parent, process(2, 200, "one/last.pt"), *forks)) == is_replaced
