"""Keeps a recovery from leaving fixed names of two saves, whichever processes count as the job. Pure.

Invariant: fixed names that are usually saved together go back together. replicator.saves.recovery_rules.undo then
restores all of them, or none: a torn file that fails loudly is better than a mixture that loads.
"""

import posixpath

from fs.checkpoints.learning import without_part
from fs.checkpoints.names import jobs_in
from fs.writers.bursts import MIN_PAUSE_NS, Burst, EndedBy, saves_of
from fs.writers.writes import SECOND_NS, GroupOf, Write, Writer
from replicator.saves.recovery_rules.comparison import DUE_SAVES
from replicator.saves.recovery_rules.jobs import HELPER_NS, state_of_child
from replicator.saves.recovery_rules.last_save import Decision

PARTNER_NS = 12 * SECOND_NS
LAG_SHARE = 0.25  # of the time between two saves; a slow rank can be this late


def with_partners(decision: Decision, group_of: GroupOf, now_ns: int) -> Decision:
    """Extends a decision to the fixed names that other processes save together with those that it restores."""
    # Of workers that save in turn, each is near only to the next.
    began_ns = decision.save.began_ns
    neighbours = sorted(decision.job.neighbours, key=lambda one: abs(one.active_ns - began_ns))
    doubtful = []
    for neighbour in neighbours if _overwritten(decision.save) else ():
        if any(write.replaced_ns is not None for write in neighbour.writes):
            saves = saves_of(neighbour.writes, group_of, neighbour.loaded)
            if pairs := _saved_together(decision, neighbour, saves):
                decision = _with_partner(decision, neighbour, pairs, now_ns)
            elif _saved_together(decision, neighbour, saves, may_lag=True):
                doubtful.append((neighbour, _overwritten(saves[-1])[0]))
    return _beside_workers(_beside_siblings(decision, now_ns), doubtful, now_ns)


def _beside_workers(
    decision: Decision, workers: list[tuple[Writer, Write]], now_ns: int
) -> Decision:
    """Keeps reward.pt from returning alone, if a worker that has just saved critic.pt in turn has died with its writer.

    They may as well be two jobs. So the finished file stays too.
    """
    job, ended_ns = decision.job, decision.job.first_end.ended_ns
    if not decision.writes or decision.save.ended_by is EndedBy.COMMIT:
        return decision
    for worker, file in workers:
        if worker.has_died and abs(worker.ended_ns - ended_ns) < PARTNER_NS:
            return _kept_with(decision, file)
    if now_ns < ended_ns + SECOND_NS:
        # The news of one kill arrives process by process.
        running = (worker for worker, _ in workers if not worker.ended_ns)
        return decision._replace(job=job._replace(awaited=[*job.awaited, *running]))
    return decision


def _kept_with(decision: Decision, other: Write) -> Decision:
    reason = (
        f"{decision.reason}, but another process has written {other.key}; "
        f"if both are one save, `ckptfs rollback` of {decision.key or other.key} takes them back"
    )
    return decision._replace(writes=(), reason=reason, is_doubt=True)


def _beside_siblings(decision: Decision, now_ns: int) -> Decision:
    """Keeps the file of a dead command from returning alone, if its script runs one command for each file.

    They may as well be independent, as vit.pt and cnn.pt are. So the finished file stays too.
    """
    job, child = decision.job, decision.job.first_end
    own = [file for file in state_of_child(child) if file.key == decision.key]
    if len(own) != 1 or child.parent is None or decision.is_loss:
        return decision
    (torn,), undone = own, {write.key for write in decision.writes}
    siblings = (
        one
        for one in job.neighbours
        if one.parent == child.parent or 0 < one.ended_ns < child.born_ns
    )
    files = [file for one in siblings for file in state_of_child(one) if file.key not in undone]
    files = [file for file in files if _runs([file]) == _runs(own)]
    for file in files:
        is_new = file.ended_ns > (torn.began_ns + (torn.replaced_ns or 0)) // 2
        if is_new and _was_beside(torn, file, file.replaced_ns or 0):
            return _kept_with(decision, file)
    may_follow = any(_was_beside(torn, file, file.ended_ns) for file in files)
    if may_follow and now_ns < child.ended_ns + PARTNER_NS:
        # The script may go on to optim.pt.
        known = (*job.writers, *job.neighbours)
        parents = (one for one in known if one.id == child.parent and not one.ended_ns)
        return decision._replace(job=job._replace(awaited=[*job.awaited, *parents]))
    return decision


def _was_beside(torn: Write, other: Write, mtime_ns: int) -> bool:
    """Returns whether a version of another file was written together with the one that *torn* has replaced."""
    old_ns = torn.replaced_ns or 0
    longest_ns = HELPER_NS + DUE_SAVES * (other.ended_ns - other.began_ns)
    lag_ns = min(longest_ns, LAG_SHARE * (torn.began_ns - old_ns))
    return abs(mtime_ns - old_ns) <= max(2 * MIN_PAUSE_NS, lag_ns)


def _overwritten(save: Burst) -> list[Write]:
    return [file for file in save.large if file.replaced_ns is not None]


def _saved_together(
    decision: Decision, other: Writer, saves: list[Burst], *, may_lag: bool = False
) -> dict[Burst, Burst]:
    """Returns the save of a partner for each save of the job; none if the process is no partner."""
    job, save = decision.job, decision.save
    if not saves or not (theirs := _overwritten(saves[-1])):
        return {}
    if any(file.key in save.files for file in theirs):
        # The restarted job writes the same last.pt.
        return {}
    reads = (read for writer in job.writers for read in writer.reads)
    if any(read.key in saves[-1].files and read.mtime_ns >= saves[0].began_ns for read in reads):
        # An exporter has read the trainer's new model.pt before it has written anything.
        return {}
    own = [one for one in job.saves if one.kind & save.kind]
    margin_ns = 2 * MIN_PAUSE_NS
    if _runs(theirs).isdisjoint(_runs(save.large)):
        # lr_1/last.pt and lr_2/last.pt are two runs, and so are seed_1.pt and seed_2.pt.
        return {}
    has_optimizer = [any("optim" in role for role in one.kind) for one in (save, saves[-1])]
    may_lag = may_lag or sum(has_optimizer) == 1 or are_parts([*theirs, *save.large])
    if may_lag or save.kind & saves[-1].kind:
        # model_1.pt or optim.pt may follow model_0.pt late. vit.pt after cnn.pt is another job.
        since_ns = own[-2].ended_ns if len(own) > 1 else job.first_end.born_ns
        margin_ns = max(margin_ns, int(LAG_SHARE * (save.began_ns - since_ns)))
    pairs = {}
    for one in own:
        nearest = min(saves, key=lambda candidate: _distance_ns(one, candidate))
        if _distance_ns(one, nearest) <= margin_ns:
            pairs[one] = nearest
    has_resumed = any(file.key in other.loaded for file in theirs)
    is_usual = 2 * len(pairs) > max(len(own), len(saves)) and (len(pairs) > 1 or has_resumed)
    # A process that has saved again since did not depend on the job.
    return pairs if is_usual and pairs.get(save) is saves[-1] else {}


def are_parts(files: list[Write]) -> bool:
    """Returns whether all files are named like actor.pt and critic.pt."""
    stems = (posixpath.splitext(file.key)[0] for file in files)
    return all(
        without_part("run/" + stem) == without_part(posixpath.dirname("run/" + stem))
        for stem in stems
    )


def _runs(files: list[Write]) -> set[tuple[str, ...]]:
    return {(without_part(posixpath.dirname(file.key)), *jobs_in(file.key)) for file in files}


def _distance_ns(one: Burst, other: Burst) -> int:
    return max(one.began_ns - other.ended_ns, other.began_ns - one.ended_ns)


def _with_partner(
    decision: Decision, partner: Writer, pairs: dict[Burst, Burst], now_ns: int
) -> Decision:
    job, theirs = decision.job, pairs[decision.save]
    if not partner.ended_ns:
        directory = posixpath.basename(posixpath.dirname(theirs.large[0].key))
        if directory.isdigit() and now_ns > job.first_end.ended_ns + PARTNER_NS:
            # 0/ and 1/ may be the runs of a sweep. The writer of actor/ may hang for long without its critic.
            return decision
        job = job._replace(awaited=[*job.awaited, partner])
    large_roles = {*decision.save.large_roles, *theirs.large_roles}
    joined = {}
    for save in job.saves:
        writes = save.writes + (pairs[save].writes if save in pairs else [])
        joined[save] = Burst(sorted(writes, key=lambda write: write.began_ns), large_roles)
    return decision._replace(
        job=job._replace(writers=[*job.writers, partner], saves=list(joined.values())),
        save=joined[decision.save],
        writes=[*decision.writes, *theirs.writes],
    )
