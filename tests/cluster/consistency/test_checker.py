"""The checker finds each kind of violation, and allows only the losses of the failure model."""

import math

import pytest

from tests.cluster.consistency import checker
from tests.cluster.consistency.history import History, Operation, Outage, Recorder, read_operations

RANKS = 2


class Story:
    """Builds a history in which each event follows the one before."""

    def __init__(self):
        self.history, self.now_s = History(), 0

    def do(self, node, kind, name="f", value=None, error="", took_s=0.5):
        self.now_s += 1
        number, ended_s = self.now_s, self.now_s + took_s
        operation = Operation(number, node, kind, name, self.now_s, ended_s, value, error)
        self.history.operations[number] = operation
        return number

    def lose(self, nodes, for_s=0.5, *, is_healed=False, is_new_cluster=False):
        self.now_s = began_s = self.now_s + 1
        replaced_s = began_s + 0.2 if is_healed or is_new_cluster else math.inf
        times = began_s, began_s + 0.1, began_s + for_s, replaced_s
        self.history.outages.append(Outage(frozenset(nodes), *times, is_new_cluster))

    def store(self, number):
        self.history.stored[number] = self.now_s

    def save(self, step, ranks=RANKS):
        for rank in range(ranks):
            self.do("ab"[rank], "shard", "run", [step, rank])
        self.do("a", "pointer", "run/latest", step)

    def found(self, since_s=-math.inf):
        return [one.kind for one in checker.violations(self.history, RANKS, since_s)]


@pytest.fixture
def story():
    return Story()


def test_a_lock_may_pass_after_its_release(story):
    lock = story.do("a", "lock")
    story.do("b", "lock", error="EAGAIN")
    line = story.do("a", "locked append", value=lock)
    story.do("a", "unlock", value=lock, took_s=5)
    story.do("b", "lock")
    story.do("b", "lines", value=[line])
    assert story.found() == []


@pytest.mark.parametrize(("lost", "is_allowed"), [("", False), ("c", False), ("a", True)])
def test_a_lock_ends_only_with_its_node(story, lost, is_allowed):
    lock = story.do("a", "lock")
    story.lose(lost)
    story.do("b", "lock")
    story.do("a", "locked append", value=lock, error="EIO")
    assert story.found() == [checker.SECOND_HOLDER] * (not is_allowed)


def test_the_holder_of_a_lost_lock_must_not_write(story):
    lock = story.do("a", "lock")
    story.lose("a")
    story.do("b", "lock")
    story.do("a", "locked append", value=lock)
    assert story.found() == [checker.SECOND_HOLDER]


def test_a_pause_may_delay_the_answer_to_a_lock(story):
    story.do("a", "lock", took_s=2.7)
    story.lose("a", for_s=5)
    lock = story.do("b", "lock")
    story.do("b", "locked append", value=lock)
    assert story.found() == []


@pytest.mark.parametrize("kind", ["create", "rename"])
@pytest.mark.parametrize(
    ("error", "took_s", "count"), [("", 0.5, 1), ("", 9, 1), ("EIO", 0.5, 0), ("", math.inf, 0)]
)
def test_a_name_has_one_winner(story, kind, error, took_s, count):
    story.do("a", kind, value="g", error=error, took_s=took_s)
    story.do("b", kind, value="g")
    assert story.found() == [checker.SECOND_WINNER] * count


@pytest.mark.parametrize(
    ("nodes", "facts", "is_stored", "is_allowed"),
    [
        ("ac", {}, False, False),
        ("cd", {"is_healed": True}, False, False),
        ("ac", {"is_healed": True}, False, True),
        ("abc", {"is_new_cluster": True}, False, True),
        ("abc", {"is_new_cluster": True}, True, False),
    ],
)
def test_a_name_is_lost_only_with_etcd(story, nodes, facts, is_stored, is_allowed):
    name = story.do("a", "create")
    if is_stored:
        story.store(name)
    story.lose(nodes, **facts)
    story.do("b", "isfile", value=False)
    story.do("b", "create")
    assert story.found() == [checker.SECOND_WINNER, checker.MISSING_NAME] * (not is_allowed)


@pytest.mark.parametrize("fact", ["is_healed", "is_new_cluster"])
@pytest.mark.parametrize("nodes", ["ac", "ca"])
def test_the_old_etcd_must_not_go_on_beside_the_new(story, fact, nodes):
    story.lose("ab", for_s=9, **{fact: True})
    story.do(nodes[0], "create")
    story.do(nodes[1], "isfile", value=False)
    assert story.found() == [checker.MISSING_NAME]


@pytest.mark.parametrize(("node", "count"), [("a", 0), ("c", 1)])
def test_only_victims_lose_changes_during_a_fault(story, node, count):
    story.lose("ab", for_s=9)
    story.do(node, "append")
    story.do("d", "lines", value=[])
    assert story.found() == [checker.LOST_LINE] * count


@pytest.mark.parametrize(
    ("look", "count"),
    [
        (("isfile", "d/f", True), 0),
        (("isfile", "d/f", False), 1),
        (("isfile", "d/g", False), 0),
        (("glob", "d", ["f"]), 0),
        (("glob", "d", []), 1),
        (("read", "d/f", None, "ENOENT"), 1),
    ],
)
def test_each_look_finds_an_existing_name(story, look, count):
    story.do("b", *look)
    story.do("a", "create", "d/f")
    story.do("b", *look)
    assert story.found() == [checker.MISSING_NAME] * count
    assert story.found(since_s=story.now_s + 1) == []


@pytest.mark.parametrize(("error", "missing"), [("", "e"), ("ENOENT", "d"), ("EIO", "")])
def test_a_rename_moves_a_name_unless_it_is_refused(story, error, missing):
    story.do("a", "create", "d/f")
    story.do("b", "rename", "d/f", "e/f", error)
    for directory in "de":
        story.do("c", "glob", directory, [])
        assert story.found(story.now_s) == [checker.MISSING_NAME] * (directory == missing)


@pytest.mark.parametrize(
    ("write", "lost", "is_allowed"),
    [
        ({"kind": "write"}, "", False),
        ({"kind": "write"}, "c", False),
        ({"kind": "write"}, "b", True),
        ({"kind": "write", "took_s": 9}, "", True),
        ({"kind": "write", "error": "EIO"}, "", True),
        ({"kind": "synced write"}, "b", False),
        ({"kind": "synced write"}, "bc", True),
    ],
)
def test_a_read_gets_the_last_closed_version(story, write, lost, is_allowed):
    old = story.do("a", "write")
    story.do("b", **write)
    story.lose(lost)
    story.do("d", "read", value=str(old))
    assert story.found() == [checker.STALE_READ] * (not is_allowed)


@pytest.mark.parametrize(("value", "took_s", "count"), [("", 9, 0), ("", 0.5, 1), ("77", 9, 1)])
def test_a_file_is_empty_only_during_a_write(story, value, took_s, count):
    story.do("a", "write", took_s=took_s)
    story.do("a", "read", value=value)
    assert story.found() == [checker.STALE_READ] * count


def test_a_killed_write_leaves_a_file_empty_until_the_next(story):
    story.do("a", "write", took_s=math.inf)
    story.lose("a")
    story.do("b", "read", value="")
    assert story.found() == []
    story.do("b", "write")
    story.do("b", "read", value="")
    assert story.found() == [checker.STALE_READ]


@pytest.mark.parametrize(
    ("lost", "is_stored", "is_allowed"),
    [("", False, False), ("a", False, False), ("ab", False, True), ("ab", True, False)],
)
def test_a_synced_line_survives_one_node(story, lost, is_stored, is_allowed):
    kept, line = story.do("a", "append"), story.do("a", "append")
    story.do("a", "append", error="EIO")
    story.do("c", "lines", value=[kept, line])
    if is_stored:
        story.store(line)
    story.lose(lost)
    story.do("c", "lines", value=[kept])
    assert story.found() == [checker.LOST_LINE] * (not is_allowed)


@pytest.mark.parametrize("start", [("resume", "run", 1), ("load", "run", [2, 0], "ENOENT")])
@pytest.mark.parametrize(
    ("tier", "lost", "is_allowed"),
    [("replicated", "a", False), ("replicated", "ab", True), ("durable", "abc", False)],
)
def test_a_job_loads_the_step_that_was_called_safe(story, start, tier, lost, is_allowed):
    story.save(2)
    story.do("a", *start)
    story.do("c", tier, "run", 2)
    story.do("a", "resume", "run", 2)
    story.lose(lost)
    story.do("a", *start)
    assert story.found() == [checker.FALSE_SAFE] * (not is_allowed)


@pytest.mark.parametrize("ranks", [1, RANKS])
def test_a_part_of_a_save_is_neither_safe_nor_stored(story, ranks):
    story.save(1, ranks)
    story.do("c", "replicated", "run", 1)
    story.do("bucket", "stored save", "run", [1, ranks])
    assert story.found() == [checker.FALSE_SAFE] * 2 * (ranks < RANKS)


def test_the_recorder_notes_beginnings_and_errors(tmp_path):
    path = tmp_path / "history"
    with Recorder(path, 1, "a").record("read", "f"):
        (begun,), offset = read_operations(path)
        (tmp_path / "f").read_text()
    (ended,), _ = read_operations(path, offset)
    assert (begun.number, begun.ended_s, begun.is_ok) == (ended.number, math.inf, False)
    assert (ended.error, ended.is_ok) == ("ENOENT", False)
    assert ended.began_s <= ended.ended_s < math.inf
