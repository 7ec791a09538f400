"""Divides the saves of a job at the file that its user has declared with `commit`. Pure.

Invariants:
- A save is the files with the names of an earlier committed save, numbers ignored. So an export is none, nor is a file
  that the job always writes after its commit.
- If the job saves again without a commit, the declaration does not describe it, and other evidence decides.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Collection

from fs.checkpoints.bursts import Burst, under_final_names
from fs.checkpoints.jobs import WritingJob
from fs.checkpoints.writes import Kind, Write, role_in_job


def with_commits(job: WritingJob, own_ns: Collection[int], found_ns: Collection[int]) -> WritingJob:
    """Returns a job whose saves know whether they are committed.

    *own_ns*: when the job has written that file. *found_ns*: the times of such files beside its weights, or above.
    """
    last_ns = max([*own_ns, *found_ns], default=0)
    changes = under_final_names({write for writer in job.writers for write in writer.writes})
    files = [write for write in changes if write.kind in (Kind.FILE, Kind.LINK)]
    saves, usual = [], set[str]()
    for save in job.saves:
        next_ns = _next_start_ns(save, job.saves)
        # A file that comes just before the next save is the commit of another job.
        limit_ns = (save.ended_ns + next_ns) / 2
        times_ns = [ns for ns in own_ns if ns < next_ns] + [ns for ns in found_ns if ns < limit_ns]
        commit_ns = max(times_ns, default=0)
        if not save.large or commit_ns < save.large[0].began_ns:
            saves.append(save)
            continue
        period = [file for file in files if save.began_ns <= file.began_ns < next_ns]
        writes = _with_late_files(save.writes, period, commit_ns)
        usual.update(write.role for write in writes if write.began_ns <= commit_ns)
        saves.append(Burst(writes, save.large_roles, is_committed=True))
    if not usual and last_ns:
        # The job has resumed from a committed save.
        usual = set(map(role_in_job, job.loaded))
    return job._replace(saves=_with_uncommitted(saves, usual, last_ns)) if usual else job


def _next_start_ns(save: Burst, saves: list[Burst]) -> float:
    for later in saves[saves.index(save) + 1 :]:
        if save.kind & later.kind:
            return later.large[0].began_ns
    return math.inf


def _with_late_files(writes: list[Write], period: list[Write], commit_ns: int) -> list[Write]:
    """Adds step.json and meta.json, however late they come. status.json changes more than once in a period."""
    counts = Counter(file.key for file in period)
    late = [
        file
        for file in period
        if counts[file.key] == 1 and not file.is_data and file.began_ns <= commit_ns
    ]
    return sorted(dict.fromkeys(writes + late), key=lambda write: write.began_ns)


def _with_uncommitted(saves: list[Burst], usual: set[str], commit_ns: int) -> list[Burst]:
    """Makes one save of all that follows the last commit under *usual* roles."""
    others: list[Burst] = []
    pending: list[Write] = []
    for save in saves:
        before = dataclasses.replace(
            save, writes=[write for write in save.writes if write.began_ns <= commit_ns]
        )
        after = Burst(
            [write for write in save.writes if write.began_ns > commit_ns], save.large_roles
        )
        # The clock of another node can put rank_1.pt after the commit of rank_0.pt.
        begun = (after.kind - before.kind) & usual
        if not begun and (save.large or before.writes):
            others.append(save)
        elif any(write.kind is Kind.FILE and write.role in begun for write in pending):
            return saves
        else:
            pending += after.writes
            others += [before] if before.large else []
    if pending:
        others.append(Burst(pending, saves[-1].large_roles, is_committed=False))
    return sorted(others, key=lambda save: save.began_ns)
