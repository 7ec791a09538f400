"""Refuses a recovery that may leave a job worse off than its death has. Pure.

Invariants:
- These checks only refuse. They never choose a save, and add no file to one.
- After a refusal, the directory is as it would be without ckptfs. A lost file then gives EIO, which is better only than
  a mixture.
- They read the order of the job's changes, because uneven pauses can put the border between two saves anywhere.
  A declared save has exact borders, and needs none of that.
"""

import posixpath
from collections import Counter
from collections.abc import Iterable

from fs.checkpoints.kinds import SMALL_BYTES
from fs.checkpoints.learning import without_part
from fs.checkpoints.names import is_staged
from fs.checkpoints.save import Evidence
from fs.checkpoints.vocabulary import is_result
from fs.writers.bursts import Burst, under_final_names
from fs.writers.writes import Kind, Write, role_in_job
from replicator.saves.recovery_rules.last_save import Decision
from replicator.saves.recovery_rules.partners import are_parts


def harm_of(decision: Decision) -> str:
    """Returns why the changes of a decision must not be undone, or ""."""
    if decision.save.is_committed is not None or decision.is_loss:
        return ""
    job, undone = decision.job, set(decision.writes)
    changes = under_final_names({write for writer in job.writers for write in writer.writes})
    committed = {write for save in job.saves if save.ends for write in save.own}
    files = [
        write
        for write in sorted(changes, key=lambda write: write.began_ns)
        if write.kind in (Kind.FILE, Kind.LINK)
        and write not in committed
        and not (job.is_best(write.key) or is_result(write.key))
    ]
    if change := _staying_part(decision, undone):
        return f"{change.key} may belong to that save, and would stay"
    if change := _end_of_finished_save(decision, files, undone):
        return f"{change.key} has ended a complete save before that, which would be undone too"
    return ""


def harm_of_leaving(decision: Decision, restored: Iterable[str]) -> str:
    """Returns why a save under a new name must stay, if only the keys *restored* would return; or ""."""
    change = _deleted_weights(decision.job.saves[:-1]) if decision.is_new_name else None
    if change is None or change.role in map(role_in_job, restored):
        return ""
    return f"its job had deleted {change.key} before, and might start anew"


def _deleted_weights(saves: list[Burst]) -> Write | None:
    """Returns the step_2.pt of the last save, if that has also deleted it, and has left none like it."""
    if not saves:
        return None
    save = saves[-1]
    deleted = {write.key for write in save.writes if write.kind is Kind.DELETE}
    weights = (one for one in save.writes if one.is_data and one.role not in save.kind)
    return next((one for one in weights if one.kind is Kind.FILE and one.key in deleted), None)


def _end_of_finished_save(
    decision: Decision, files: list[Write], undone: set[Write]
) -> Write | None:
    """Returns an undone file that has ended the save before too, after as many weights.

    That is `latest` in "b/model.pt, latest, half of a/model.pt", and optim.pt in "epoch_1.pt, optim.pt, half of
    step_3.pt".
    """
    saved = undone.union(*(save.writes for save in decision.job.saves))
    files = [file for file in files if file in saved]
    weights = [file for file in files if file.role in decision.save.large_roles]
    # Under its temporary name, half of a/model.pt is in no save.
    writes = (write for writer in decision.job.writers for write in writer.writes)
    large = (one for one in writes if one.size > SMALL_BYTES and not one.is_by_product)
    staged = [one for one in large if one.kind is Kind.FILE and is_staged(one.key)]
    for end in _rewritten_ends(decision, files, undone):
        *earlier, previous = (
            one for one in files if one.key == end.key and one.began_ns < end.began_ns
        )
        since_ns = earlier[-1].began_ns if earlier else 0
        old = [one for one in weights if since_ns < one.began_ns <= previous.began_ns]
        new = [one for one in weights if previous.began_ns < one.began_ns <= end.began_ns]
        counts = Counter(one.writer for one in new)
        if not new or counts != Counter(one.writer for one in old):
            continue
        is_torn = decision.evidence is Evidence.CERTAIN
        if any(one.is_open or (is_torn and one.key == decision.key) for one in (*new, end)):
            continue
        later = [one for one in weights if one.began_ns > end.began_ns]
        later += (
            one for one in staged if one.writer == end.writer and one.began_ns >= end.ended_ns
        )
        is_best = decision.job.is_best(decision.key) and end not in new
        if not later and is_best:
            return end
        if not later:
            continue  # the save lacks its marker, or has a torn small file
        if any(one.writer not in counts for one in later):
            continue  # the job has more ranks now
        return end
    return None


def _rewritten_ends(decision: Decision, files: list[Write], undone: set[Write]) -> list[Write]:
    """Returns the undone versions of the name with which the save before has ended."""
    earlier = (save for save in decision.job.saves if save.began_ns < decision.save.began_ns)
    staying = {write for save in earlier for write in save.writes} - undone
    rewritten = {write.key for write in undone}
    last = max(staying.intersection(files), key=lambda one: one.ended_ns, default=None)
    if last is None or last.key not in rewritten:
        return []
    return [
        one
        for one in files
        if one in undone and one.key == last.key and one.began_ns > last.began_ns
    ]


def _staying_part(decision: Decision, undone: set[Write]) -> Write | None:
    """Returns an actor.pt that the same process overwrites before each critic.pt, if a gap has divided their saves."""
    job, save = decision.job, decision.save
    own = [one for one in save.large if one in undone and not job.is_best(one.key)]
    earlier = [other for other in job.saves if other.large and other.began_ns < save.began_ns]
    if not own or own[0].replaced_ns is None or not earlier or earlier[-1].ending:
        return None
    part, role = earlier[-1].large[0], own[0].role
    if part in undone or part.replaced_ns is None or job.is_best(part.key):
        return None
    if role in earlier[-1].kind or part.writer not in {one.writer for one in own}:
        return None
    firsts_ns, seconds_ns = _starts_ns(decision, part.role), _starts_ns(decision, role)
    if len(firsts_ns) != len(seconds_ns) or firsts_ns[0] > seconds_ns[0]:
        return None
    # The slots a.pt and b.pt take turns too, but they end alike.
    has_ending = any(other.ending for other in earlier if role in other.kind)
    folders = {posixpath.dirname(f"run/{one.key}") for one in (part, *own)}
    is_in_parts = len(folders) > 1 and len(set(map(without_part, folders))) == 1
    return part if has_ending or is_in_parts or are_parts([part, *own]) else None


def _starts_ns(decision: Decision, role: str) -> list[int]:
    """Returns when each save has begun its weights of a role."""
    alike = ([one for one in save.large if one.role == role] for save in decision.job.saves)
    return sorted(min(one.began_ns for one in weights) for weights in alike if weights)
