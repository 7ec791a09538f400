"""A node is late when it is silent, not when it is slow or has work to do."""

from types import SimpleNamespace

from replicator.cluster.transport.lateness import LATE_S, MAX_LATE_S, REMEMBER_S, Lateness


def test_node_is_late_only_while_it_sends_nothing() -> None:
    clock = SimpleNamespace(now_s=0.0)
    lateness = Lateness(lambda: clock.now_s)
    with lateness.expect_answer("a", 0.0):
        for _ in range(10):
            clock.now_s += 0.9 * LATE_S
            assert not lateness.is_late("a")
            lateness.note_bytes("a")
        clock.now_s += 1.1 * MAX_LATE_S
        with lateness.expect_answer("a", 0.0):
            assert lateness.is_late("a"), "a new call hides the silence"
        assert not lateness.is_late("b")
        lateness.note_bytes("a")
        assert not lateness.is_late("a")
    clock.now_s += 100
    assert not lateness.is_late("a")


def test_node_is_not_late_while_it_may_be_working() -> None:
    clock = SimpleNamespace(now_s=0.0)
    lateness = Lateness(lambda: clock.now_s)
    with lateness.expect_answer("a", 600.0):
        clock.now_s = 600.0
        assert not lateness.is_late("a")
        clock.now_s += 1.1 * LATE_S
        assert lateness.is_late("a")


def test_a_slow_answer_gives_all_nodes_more_time_for_a_while() -> None:
    clock = SimpleNamespace(now_s=0.0)
    lateness = Lateness(lambda: clock.now_s)

    def is_late_after(silence_s: float) -> bool:
        with lateness.expect_answer("b", 0.0):
            clock.now_s += silence_s
            return lateness.is_late("b")

    with lateness.expect_answer("a", 0.0):
        clock.now_s += 9.0
        lateness.note_bytes("a")
    assert not is_late_after(0.9 * MAX_LATE_S)
    assert is_late_after(1.1 * MAX_LATE_S)
    clock.now_s += REMEMBER_S
    assert is_late_after(1.1 * LATE_S)
