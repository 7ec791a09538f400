"""The kernel repeats an open only once after ESTALE, so listings of other processes must not fail the second try."""

import fcntl
import os
import signal
import subprocess

import pytest

from tests.support.waiting import DEADLINE_S, wait_until


def test_a_listing_does_not_fail_a_repeated_open(nodes):
    """A file lease stops the second try between its lookup and its open."""
    nodes.settings = "directory_cache_s = 10\nreplicas = 0\n"
    one, two = (nodes.add(name).path for name in "ab")
    for name in ("f", "new"):
        (one / name).write_text(name)
    with open(two / "new") as leased:
        fcntl.fcntl(leased, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored
        fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        os.listdir(two)
        (one / "new").rename(one / "f")
        reader = subprocess.Popen(["sh", "-c", "cat <> f"], cwd=two, stdout=subprocess.PIPE)
        wait_until(lambda: fcntl.fcntl(leased, fcntl.F_GETLEASE) == fcntl.F_UNLCK, "the second try")
        os.listdir(two)
    assert reader.communicate(timeout=DEADLINE_S)[0] == b"new"


def test_an_open_is_checked_after_a_repeated_one_found_nothing(nodes):
    nodes.settings = "directory_cache_s = 10\nreplicas = 0\n"
    one, two = (nodes.add(name).path for name in "ab")
    for name in ("deleted", "rewritten"):
        (one / name).write_text("old")
    os.listdir(two)
    (one / "deleted").unlink()
    (one / "rewritten").write_text("longer")
    with pytest.raises(FileNotFoundError):
        (two / "deleted").read_text()
    assert (two / "rewritten").read_text() == "longer"


@pytest.mark.long
def test_ranks_list_and_read_at_the_same_time(nodes):
    one, two = (nodes.add(name).path for name in "ab")
    for rank in "012":
        (one / f"rank_{rank}.pt").write_text(rank)
    script = "for rank in 0 1 2; do for _ in $(seq 15); do echo $(cat rank_?.pt); done & done; wait"
    output = subprocess.check_output(["bash", "-c", script], cwd=two, text=True)
    assert output.split() == ["012"] * 45
