"""The order in which a node copies files of other nodes."""

from __future__ import annotations

from replicator.replication.copy_queue import MAX_PER_OWNER, NEW, REPAIR, CopyJob, CopyQueue


def take_all(queue: CopyQueue, *, repairs: bool = True) -> list[CopyJob]:
    found = []
    while (job := queue.take(repairs=repairs)) is not None:
        found.append(job)
    return found


def test_new_files_go_before_repairs() -> None:
    queue = CopyQueue()
    queue.add(CopyJob(1, "a", REPAIR))
    queue.add(CopyJob(2, "a", NEW))
    queue.add(CopyJob(3, "b", REPAIR))
    assert [job.ino for job in take_all(queue, repairs=False)] == [2]
    assert sorted(job.ino for job in take_all(queue)) == [1, 3]


def test_slow_owner_does_not_delay_the_others() -> None:
    queue = CopyQueue()
    for ino in range(100):
        queue.add(CopyJob(ino, "slow", NEW))
    queue.add(CopyJob(100, "b", NEW))
    jobs = take_all(queue)
    assert [job.owner for job in jobs].count("slow") == MAX_PER_OWNER
    assert 100 in [job.ino for job in jobs]
    queue.done(jobs[0])
    assert [job.ino for job in take_all(queue)] == [MAX_PER_OWNER]
