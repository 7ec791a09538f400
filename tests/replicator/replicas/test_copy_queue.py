"""The order in which a node copies files of other nodes."""

from replicator.replicas.copy_queue import MIN_COPIES, NEW, REPAIR, CopyJob, CopyQueue

MAX_PER_OWNER = MIN_COPIES - 1


def take_all(queue: CopyQueue) -> list[CopyJob]:
    found = []
    while (job := queue.take()) is not None:
        found.append(job)
    return found


def test_new_files_go_before_repairs() -> None:
    queue = CopyQueue()
    queue.add(CopyJob(1, "a", REPAIR))
    queue.add(CopyJob(2, "a", NEW))
    queue.add(CopyJob(3, "b", REPAIR))
    first, *repairs = (job.ino for job in take_all(queue))
    assert (first, sorted(repairs)) == (2, [1, 3])


def test_repairs_leave_room_for_one_new_file() -> None:
    queue = CopyQueue()
    for urgency, started in (REPAIR, MIN_COPIES - 1), (NEW, 1):
        for ino, owner in enumerate("abcdef"):
            queue.add(CopyJob(ino, owner, urgency))
        assert [job.urgency for job in take_all(queue)] == [urgency] * started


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
