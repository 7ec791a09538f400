"""Finds the other processes whose files must fit those of a broken save: a critic beside its actor. Pure.

A *partner* is a process of the same user that has saved in step with the job. Only the order of changes shows that.

Invariants:
- A partner goes back with the job only on proof that they are one: their launcher, or the names of parts of one save.
- Without that proof, its finished files stay. If it has died too, the job's files then stay as well
  (replicator.saves.recovery_rules.harm), because an error is better than two steps that load together.
- A process that has saved again since the death is another job.
"""

import itertools
import posixpath
from collections import Counter
from collections.abc import Iterable, Sequence

from fs.checkpoints.learning import without_part
from fs.checkpoints.names import jobs_in
from fs.checkpoints.vocabulary import is_optimizer
from fs.writers.bursts import MIN_PAUSE_NS, Burst, saves_of, under_final_names
from fs.writers.writes import NODE_LOST, SECOND_NS, GroupOf, Kind, Write, Writer, role_in_job
from replicator.saves.recovery_rules.comparison import DUE_NS, DUE_SAVES
from replicator.saves.recovery_rules.jobs import HELPER_NS, WritingJob, state_of_child
from replicator.saves.recovery_rules.last_save import Decision

PARTNER_NS = 12 * SECOND_NS  # between the ends of processes that one failure has killed
LAG_SHARE = 0.25  # of the time between two saves; a slow rank can be this late
Beside = dict[Burst, list[Write]]  # the changes of a partner beside each save of the job


def with_partners(
    decision: Decision,
    others: Sequence[Writer],
    group_of: GroupOf,
    now_ns: int,
    *,
    is_wanted: bool = False,
) -> Decision:
    """Extends a decision to the partners among *others*. *is_wanted*: a process has looked for the broken save."""
    # Of workers that save in turn, each is near only to the next.
    began_ns, parents = decision.save.began_ns, {one.id: one for one in others}
    for other in sorted(others, key=lambda one: abs(one.active_ns - began_ns)):
        job = decision.job
        near = _changes_in_step(job, decision.save, other, group_of)
        beside = near or _changes_in_step(job, decision.save, other, group_of, is_loose=True)
        if not beside:
            continue
        theirs = [write for writes in beside.values() for write in writes]
        is_part = _is_named_like_a_part(decision.save.large, theirs, group_of)
        is_of_job = _is_of_job(job, other, theirs, parents.get(other.parent or other.id), group_of)
        # 0/model.pt may be the final model of another run than 1/model.pt.
        may_be_run = any(one.role in decision.save.kind for one in theirs)
        goes_back = is_part and not may_be_run if other.has_ended_well else is_part or is_of_job
        if not other.ended_ns:
            # The writer of actor/ may hang for long without its critic. A sweep starts its failed trial again.
            may_hang = is_of_job and job.first_end.status == NODE_LOST
            is_news_due = now_ns < job.first_end.ended_ns + SECOND_NS
            is_awaited = (is_part and not _in_sweep(theirs)) or may_hang
            if is_awaited or is_news_due or not (is_wanted or _is_beside(decision.save, theirs)):
                decision = decision._replace(job=job._replace(awaited=[*job.awaited, other]))
        elif goes_back and near:
            decision = _joined(decision, other, beside)
        elif is_part or not other.has_ended_well:
            pairs = ((save.ended_ns, writes) for save, writes in beside.items())
            decision = decision._replace(unproven=[*decision.unproven, *pairs])
    return _beside_siblings(decision, now_ns)


# who saves in step


def _changes_in_step(
    job: WritingJob, save: Burst, other: Writer, group_of: GroupOf, *, is_loose: bool = False
) -> Beside:
    """Returns the changes of a process beside the saves like *save*; none if it has a pace of its own.

    *is_loose*: it may save long before or after the job, or only once, and the job may read its files.
    """
    own = [one for one in job.saves if not save.kind or one.kind & save.kind]
    own = [one for one in own if one.ended_ns > other.born_ns]
    is_known = any(other.id == one.id for one in (*job.writers, *job.helpers))
    if is_known or not (own and other.writes) or other.active_ns < own[0].began_ns - HELPER_NS:
        return {}
    changes = [one for one in under_final_names(other.writes) if not one.is_by_product]
    files = [one for one in changes if one.kind in (Kind.FILE, Kind.LINK)]
    # The driver of a job writes only its state.
    telling = [one for one in files if one.is_data] or files
    weights = [write for one in job.saves for write in one.large]
    if any(one.key in save.files for one in telling) or _has_read([other], weights):
        return {}  # a restarted job writes the same last.pt, and an exporter follows each save
    if is_loose:
        is_earlier_job = 0 < other.ended_ns < max(job.first_end.born_ns, save.began_ns - PARTNER_NS)
        # A notebook has saved step_20.pt, and has then started the job.
        is_earlier_job |= all(one.began_ns < job.first_end.born_ns for one in telling)
        has_weights = any(one.is_data for one in telling)
        if is_earlier_job or not has_weights or _trials(telling) != _trials(weights):
            return {}
    elif _has_read(job.writers, telling):
        return {}
    # Its last weights before the job's first save, or else its first ones, are of the same step.
    offsets_ns = [one.began_ns - own[0].began_ns for one in telling if is_loose]
    offset_ns = max((ns for ns in offsets_ns if ns < 0), default=min(offsets_ns, default=0))

    since_ns = own[-2].ended_ns if len(own) > 1 else job.first_end.born_ns
    pause_ns = own[-1].began_ns - since_ns
    margin_ns = max(2 * MIN_PAUSE_NS, LAG_SHARE * pause_ns)
    beside: Beside = {}
    for write in changes:
        nearest = min(own, key=lambda one: _distance_ns(one, write, offset_ns))
        is_brief = write.is_open or write.ended_ns - write.began_ns < pause_ns / 2
        if is_brief and _distance_ns(nearest, write, offset_ns) <= margin_ns:
            beside.setdefault(nearest, []).append(write)
    paired = {write for writes in beside.values() for write in writes}
    strays = [one for one in telling if one not in paired and one.began_ns > own[0].began_ns]
    lags_ns = [
        min(times_ns) - one.began_ns
        for one, writes in beside.items()
        if (times_ns := [write.began_ns for write in writes if write in files])
    ]
    has_resumed = any(one.replaced_ns for one in telling) or bool(other.reads and job.resumed_from)
    has_resumed &= bool(job.resumed_from) or any(one.replaced_ns for one in save.large)
    # One meeting counts only if they have started together.
    may_meet_once = (has_resumed or is_loose) and other.born_ns < job.saves[0].ended_ns
    is_usual = 2 * len(lags_ns) > len(own) and (len(lags_ns) > 1 or may_meet_once)
    is_usual &= 2 * len(strays) < len(paired.intersection(telling))
    # Jobs with paces of their own meet at times, but drift.
    drifts_ns = (abs(new - old) for old, new in itertools.pairwise(lags_ns))
    is_usual &= min(drifts_ns, default=0) <= max(SECOND_NS, margin_ns / 3)
    # A faster job is near to each save, but has made more checkpoints.
    groups = (group_of(one.key) for one in telling if one.began_ns > own[0].ended_ns)
    counts = Counter(series for series, _ in {(one.series, one.name) for one in groups if one})
    is_usual &= max(counts.values(), default=0) <= len(own)
    versions = Counter(one.key for one in telling if is_loose and one.began_ns > own[0].began_ns)
    is_usual &= max(versions.values(), default=0) <= len(own)
    # A process that has saved again since did not depend on the job.
    until_ns = max(own[-1].ended_ns, job.first_end.ended_ns)
    has_gone_on = any(one.began_ns > until_ns and not one.is_open for one in strays)
    return beside if is_usual and not has_gone_on else {}


def saving_together(
    first: Writer, beside: Sequence[Writer], others: Iterable[Writer], group_of: GroupOf
) -> list[Writer]:
    """Returns the *others* that save with a process, if these and all *beside* it still pause together."""
    saves = [save for save in saves_of(first.writes, group_of) if save.large][-3:]
    if len(saves) < 2:
        return []
    pause_ns = saves[-1].began_ns - saves[-2].ended_ns
    margin_ns, since_ns = min(DUE_NS, pause_ns / 2), saves[-2].ended_ns

    def weights_of(writer: Writer) -> list[Write]:
        return [one for one in writer.writes if one.is_data and one.ended_ns > saves[0].began_ns]

    def is_in_step(writer: Writer) -> bool:
        weights = weights_of(writer)
        met = sum(any(_distance_ns(save, one) <= margin_ns for one in weights) for save in saves)
        return met > set(first.launchers).isdisjoint(writer.launchers)

    found = list(filter(is_in_step, others))
    busy = (one for writer in (*beside, *found) if found for one in weights_of(writer))
    longest_ns = 0
    for write in sorted(busy, key=lambda one: one.began_ns):
        longest_ns = max(longest_ns, min(write.began_ns, saves[-1].began_ns) - since_ns)
        since_ns = max(since_ns, write.ended_ns)
    return found if longest_ns > pause_ns / 3 else []


def lag_of_follower_ns(first: Writer, others: Iterable[Writer], group_of: GroupOf) -> int:
    """Returns how long after the last save but one of a process another has saved, if it has not saved since."""
    saves = [save for save in saves_of(first.writes, group_of) if save.large][-2:]
    lags_ns = [0]
    for other in others if len(saves) == 2 else ():
        old, new = saves
        weights = [one for one in other.writes if one.is_data and one.ended_ns > old.began_ns]
        is_reader = not old.files.keys().isdisjoint(other.loaded)
        if (
            weights
            and not (is_reader or weights[0].is_by_product)
            and weights[-1].ended_ns < new.began_ns
        ):
            lag_ns = max(1, weights[0].began_ns - old.ended_ns)
            lags_ns += [lag_ns] * (lag_ns < min(DUE_NS, (new.began_ns - old.ended_ns) / 2))
    return max(lags_ns)


def _distance_ns(save: Burst, write: Write, offset_ns: int = 0) -> int:
    began_ns, ended_ns = save.began_ns + offset_ns, save.ended_ns + offset_ns
    return max(began_ns - write.ended_ns, write.began_ns - ended_ns)


def _has_read(readers: Iterable[Writer], writes: list[Write]) -> bool:
    """Returns whether a process has read new weights before it has saved, as an exporter does."""
    first_ns = {write.key: write.began_ns for write in reversed(writes)}
    reads = (read for one in readers for read in one.reads if read.key in first_ns)
    return any(read.mtime_ns >= first_ns[read.key] for read in reads)


# proof that two processes are one job


def _is_of_job(
    job: WritingJob, other: Writer, theirs: list[Write], parent: Writer | None, group_of: GroupOf
) -> bool:
    """Returns whether a launcher has started a process with the job, or it changes the job's checkpoints."""
    own = [write for save in job.saves for write in save.large]
    weights = [write for write in theirs if write.is_data]
    if weights and _trials(weights) != _trials(own):
        return False  # one allocation of Slurm runs seed_1/ and seed_2/
    if any(not set(one.launchers).isdisjoint(other.launchers) for one in job.writers):
        return True
    family = {one.parent for one in job.writers}
    has_ended = parent is not None and 0 < parent.ended_ns < other.ended_ns + PARTNER_NS
    if other.id in family or (other.parent and other.parent in family and has_ended):
        return True
    homes = {group.entry for write in own if (group := group_of(write.key))}
    if any((group := group_of(one.key)) and group.entry in homes for one in weights):
        return True  # both write into step_5/
    # The driver of Ray Tune deletes the old checkpoint of a trial, and records the new one.
    inos = {write.ino for write in own}
    return not weights and any(one.kind is Kind.DELETE and one.ino in inos for one in other.writes)


def _is_named_like_a_part(own: list[Write], theirs: list[Write], group_of: GroupOf) -> bool:
    """Returns True for actor/ and critic/, model_0.pt and model_1.pt, or a.pt and optim.pt, in one run."""

    def runs(files: list[Write]) -> set[str]:
        groups = {one.key: group_of(one.key) for one in files}
        paths = (one.directory if one else posixpath.dirname(key) for key, one in groups.items())
        return set(map(without_part, paths))

    theirs = [write for write in theirs if write.is_data]
    if runs(own).isdisjoint(runs(theirs)) or _trials(own) != _trials(theirs):
        return False  # lr_1/last.pt and lr_2/last.pt may be two runs
    is_alike = not {one.role for one in own}.isdisjoint(one.role for one in theirs)
    optimizers = [any(is_optimizer(one.key) for one in files) for files in (own, theirs)]
    homes = {posixpath.dirname(one.key) for one in own}
    is_apart = homes.isdisjoint(posixpath.dirname(one.key) for one in theirs)
    return is_alike or is_apart or sum(optimizers) == 1 or are_parts([*own, *theirs])


def _trials(files: list[Write]) -> set[str]:
    return {name for file in files for name in jobs_in(file.key)}


def _in_sweep(files: list[Write]) -> bool:
    """Returns True for 0/ and 1/, which may be ranks as well as runs."""
    return any(posixpath.basename(posixpath.dirname(one.key)).isdigit() for one in files)


def _is_beside(save: Burst, files: list[Write]) -> bool:
    """Returns True for vit.pt beside cnn.pt. The parts of one job have like names, or directories of their own."""
    homes = {role_in_job(posixpath.dirname(one.key)) for one in save.large}
    weights = (one for one in files if one.is_data and one.role not in save.kind)
    return any(role_in_job(posixpath.dirname(one.key)) in homes for one in weights)


def are_parts(files: list[Write]) -> bool:
    """Returns whether all files are named like actor.pt and critic.pt."""
    stems = (posixpath.splitext(file.key)[0] for file in files)
    return all(
        without_part("run/" + stem) == without_part(posixpath.dirname("run/" + stem))
        for stem in stems
    )


def _joined(decision: Decision, partner: Writer, beside: Beside) -> Decision:
    """Returns a decision in which the changes of a partner are parts of the job's saves."""
    job, roles = decision.job, set(decision.save.large_roles)
    roles.update(one.role for writes in beside.values() for one in writes if one.is_data)
    joined = {}
    for save in job.saves:
        writes = sorted((*save.writes, *beside.get(save, ())), key=lambda one: one.began_ns)
        joined[save] = Burst(writes, roles, save.ended_by, save.ends, save.followers)
    later = (save for save in beside if save.began_ns >= decision.save.began_ns)
    return decision._replace(
        job=job._replace(writers=[*job.writers, partner], saves=list(joined.values())),
        save=joined[decision.save],
        writes=[*decision.writes, *(write for save in later for write in beside[save])],
    )


# one command for each file


def _beside_siblings(decision: Decision, now_ns: int) -> Decision:
    """Keeps the file of a dead command from returning alone, if its script runs one command for each file.

    They may as well be independent, as vit.pt and cnn.pt are. So the finished file stays too.
    """
    job, child = decision.job, decision.job.first_end
    own = [file for file in state_of_child(child) if file.key == decision.key]
    if len(own) != 1 or child.parent is None or decision.is_loss:
        return decision
    (torn,), undone = own, {write.key for write in decision.writes}
    siblings = [
        one
        for one in job.neighbours
        if one.parent == child.parent or 0 < one.ended_ns < child.born_ns
    ]
    files = [file for one in siblings for file in state_of_child(one) if file.key not in undone]
    files = [file for file in files if _run_of(file) == _run_of(torn)]
    for file in files:
        is_new = file.ended_ns > (torn.began_ns + (torn.replaced_ns or 0)) // 2
        if is_new and _was_beside(torn, file, file.replaced_ns or 0):
            reason = f"{decision.reason}, but another process has written {file.key}"
            reason += ", which must go back too if both are one save"
            return decision._replace(writes=(), reason=reason, is_doubt=True)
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


def _run_of(file: Write) -> tuple[str, ...]:
    return without_part(posixpath.dirname(file.key)), *jobs_in(file.key)
