"""Turns the verdict on the last save of a job that has ended into the changes to undo. Pure.

Invariants:
- Every decision, also "no", has a reason. The log, `ckptfs status` and `ckptfs whatif` print it.
- Only the files and a declaration are proof. They act however long the job has lived on.
- A save that was whole before the broken file began stays.
"""

import posixpath
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from fs.checkpoints.completeness import covers
from fs.checkpoints.kinds import LOG, kind_of
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_staged
from fs.checkpoints.save import Evidence, Wholeness
from fs.checkpoints.saves import PATIENCE_NS
from fs.checkpoints.vocabulary import is_optimizer, is_result, is_tracker
from fs.metadata.paths import directory_of
from fs.writers.bursts import Burst, under_final_names
from fs.writers.writes import NODE_LOST, SECOND_NS, Kind, Write, WriterId, role_in_job
from replicator.saves.recovery_rules.comparison import DUE_NS, ComparedSave, Facts, LateRank
from replicator.saves.recovery_rules.jobs import WritingJob
from replicator.saves.recovery_rules.verdicts import damage_of, judge_save


class Decision(NamedTuple):
    """The answer about *save*, which belongs to *job*.

    writes: the changes to undo; none if the save stays
    key: the file that *reason* is about
    is_loss: that file has no copy
    is_doubt: the save stays, but may be incomplete
    is_complete: the save stays, and no file of it will follow
    is_new_name: the torn file is unlike those of earlier saves
    is_first: the job has no earlier save, and may start again without one
    deletes_first: the save that the job has loaded began with the deletion of its predecessor
    unproven: what possible partners have changed beside each save, with its end (recovery_rules.partners)
    """

    job: WritingJob
    save: Burst
    evidence: Evidence
    reason: str
    writes: Sequence[Write] = ()
    key: str = ""
    is_loss: bool = False
    is_doubt: bool = False
    is_complete: bool = False
    is_new_name: bool = False
    is_first: bool = False
    deletes_first: bool = False
    unproven: Sequence[tuple[int, list[Write]]] = ()


def decide(job: WritingJob, facts: Facts) -> Decision:
    """Returns whether a save is undone now that its job has ended, and why."""
    if not job.saves:
        return Decision(job, Burst([], ()), Evidence.NONE, "the job has not saved")
    *earlier, last = [ComparedSave(job, save, facts) for save in running_saves(job)]
    decision = _decide(last)
    for case in reversed(earlier):
        if case.save.kind.isdisjoint(last.save.kind):
            # Ctrl-C has cut off last.pt, and then the user has exported final.pt.
            other = decision if decision.writes else _decide(case)
            decision = other if other.writes else decision
        elif decision.writes or not (last.can_replace(case) or last.first_end.has_ended_well):
            # A thread still wrote step_4/, and step_5/ is not complete either.
            other = _decide(case)
            decision = other if other.writes else decision
    # A torn ema.pt shows the next job that model.pt lacks its optim.pt.
    is_sign = decision.is_doubt and any(not one.is_open for one in last.save.large)
    if not (decision.writes or is_sign):
        decision = _by_torn_new_name(last) or decision
    return decision._replace(deletes_first=bool(facts.loaded and facts.loaded.deletes_first))


def _has_delivered(save: Burst, rank: WriterId, since_ns: int) -> bool:
    """Returns whether a rank has closed as many weights of a save since then as any other."""
    closed = Counter(w.writer for w in save.large if w.began_ns > since_ns and not w.is_open)
    return 0 < closed[rank] == max(closed.values())


def without_rank(job: WritingJob, facts: Facts, since_ns: int, rank: LateRank) -> Decision | None:
    """Undoes all saves after *since_ns*, which lack a silent rank. None: the job has made none."""
    saves = [
        one for one in job.saves if any(w.began_ns > since_ns for w in one.large or one.writes)
    ]
    # *since_ns* can lie inside a save that the rank has still finished, in another series of its job.
    while saves and _has_delivered(saves[0], rank.process.id, since_ns):
        del saves[0]
    role = role_in_job(rank.key)
    # Other weights, such as an export, may come first.
    alike = (one for one in saves if role in one.kind)
    first = next(alike, next((one for one in saves if one.large), None))
    if first is None:
        return None
    process, case = rank.process, ComparedSave(job, first, facts)
    reason = f"process {process.pid} ({process.name}) lost its node, and later saves lack its file like {rank.key}"
    decision = Decision(job, first, Evidence.DECLARED, reason, key=rank.key)
    if all(one.has_ended_well for one in job.writers if one.id != process.id):
        # The job has finished, so it may not need that rank.
        return decision._replace(job=job._replace(saves=saves), is_doubt=True)
    # The records of the ranks begin at different times, so the first save may include whole ones.
    own = [write for write in first.writes if write.began_ns > since_ns]
    first = Burst(own, first.large_roles, first.ended_by, first.ends)
    writes = [write for write in _whole_save(case) if write.began_ns > since_ns]
    # Only a kept checkpoint has the file of that rank, so no recorded save may return.
    job = job._replace(saves=[first, *(save for save in saves if save.began_ns > first.began_ns)])
    return decision._replace(job=job, save=first, writes=writes, is_loss=True)


def running_saves(job: WritingJob) -> list[Burst]:
    """Returns the last save of each kind, and the one before the last if a rank may not have finished it."""
    *earlier, last = job.saves
    saves, later_roles = [last], set(last.kind)
    for save in reversed(earlier):
        is_short = any(len(save.large) < len(one.large) for one in earlier[-2:-1])
        may_lack_rank = is_short and bool(save.ends) and not last.ends
        is_overlap = save is earlier[-1] and (
            may_lack_rank or any(one.is_open for one in save.large)
        )
        if is_overlap or (later_roles and later_roles.isdisjoint(save.kind)):
            saves.insert(0, save)
        later_roles |= save.kind
    return saves


def _decide(case: ComparedSave) -> Decision:
    verdict, job, save = judge_save(case), case.job, case.save
    decision = Decision(job, save, verdict.evidence, verdict.reason, key=verdict.key)
    if verdict.evidence is Evidence.CERTAIN and verdict.key:
        return _after_damage(case, save.files[verdict.key])
    for file in () if case.is_evaluation else save.files.values():
        if damage_of(case, file) and (alone := _after_damage(case, file)).writes:
            # best.pt, or an export after meta.json, is damaged. It takes no save along.
            return alone
    if not verdict.is_unfinished:
        is_whole = verdict.state is Wholeness.WHOLE
        return decision._replace(is_complete=is_whole, is_doubt=bool(verdict.key) and not is_whole)
    late = case.late_rank if verdict.is_of_rank else None
    if late and not late.process.ended_ns and case.first_end.status != NODE_LOST:
        # That rank may still write its file.
        job = job._replace(awaited=[*job.awaited, late.process])
    return decision._replace(job=job, writes=_whole_save(case), key=verdict.key if late else "")


def _after_damage(case: ComparedSave, file: Write) -> Decision:
    writes, reason = _damaged_with(case, file), damage_of(case, file)
    decision = Decision(case.job, case.save, Evidence.CERTAIN, reason, writes, file.key)
    if file not in case.facts.lost:
        return decision
    if not writes:
        return decision._replace(reason=f"{reason}, and the job has no earlier save like it")
    return decision._replace(is_loss=True, is_first=_is_first_attempt(case))


def _by_torn_new_name(case: ComparedSave) -> Decision | None:
    """Undoes step_4_interrupted.pt, which the job would prefer to step_3.pt. The save before it stays."""
    job, facts = case.job, case.facts
    for file in () if case.is_evaluation else job.last_weights:
        checkpoint, text = case.checkpoints_of([file.key]), case.how_torn(file)
        # Rows that the job has flushed to tokens.bin are finished work, although that file is open.
        is_torn = text and (checkpoint or case.verdict_of(file).is_proof)
        if not is_torn or file.role in case.known_roles or file.replaced_ns is not None:
            continue
        writes = [file]
        # A job that has loaded nothing continues the series of another one with step_4/.
        is_next = file.role in map(role_in_job, facts.numbered_keys)
        beside = [one for one in case.save.writes if checkpoint & case.checkpoints_of([one.key])]
        directory = posixpath.dirname(file.key) + "/"
        is_new = any(one.kind is Kind.DIRECTORY and directory.startswith(one.key) for one in beside)
        usual = {posixpath.basename(role) for role in case.known_roles}
        is_new &= all(posixpath.basename(one.role) in usual for one in beside if one.is_data)
        if is_next or (is_new and not any(one.role in case.known_roles for one in beside)):
            # Half of epoch_1/ must not stay beside step_3/.
            writes += beside
        torn = Burst(list(dict.fromkeys(writes)), {*case.save.large_roles, file.role})
        rest = Burst([one for one in case.save.writes if one not in writes], torn.large_roles)
        saves = [*job.saves[:-1], *([rest] if rest.writes else []), torn]
        if is_next or any(save.large for save in job.saves[:-1]) or _has_loaded_beside(job, file):
            reason = f"{case.first_end.describe_end()} {text}"
            job = job._replace(saves=saves)
            return Decision(
                job, torn, Evidence.CERTAIN, reason, torn.writes, file.key, is_new_name=True
            )
    return None


def _has_loaded_beside(job: WritingJob, file: Write) -> bool:
    return posixpath.dirname(file.key) in map(posixpath.dirname, job.loaded)


def _damaged_with(case: ComparedSave, file: Write) -> list[Write]:
    """Returns the changes that are undone because of a lost or torn file."""
    save, is_lost = case.save, file in case.facts.lost
    if not is_lost and (alone := _state_after_end(case, file)) is not None:
        return alone
    if case.is_beside(file):
        if not is_lost and case.job.is_best(file.key):
            return [write for write in save.writes if case.job.is_best(write.key)]
        if case.may_be_output(file) and not (case.is_finished_work(file) or is_result(file.key)):
            return []  # it may as well be a part, without which the older one would load
        if file.replaced_ns is not None and not (file.is_data or is_result(file.key)):
            return []  # the old state.json would load beside the new weights
        # A lost shard_4.bin stays and gives EIO, because nobody would miss it.
        return [] if is_lost and case.is_finished_work(file) else [file]
    if is_lost and _is_first_attempt(case):
        return _since_loss(case)
    if not (case.has_precedent or is_lost) and file.replaced_ns is not None:
        # The first save in slot_b/ has torn `latest`.
        return [file]
    if not case.has_precedent:
        # `cp -r` has lost 5/model.pt. Its other files stay, but 5/done must not outlive the weights.
        lost = [weights for weights in save.large if weights in case.facts.lost]
        ended_ns = max((weights.ended_ns for weights in save.large), default=0)
        markers = [one for one in save.files.values() if one.began_ns >= ended_ns and not one.size]
        return lost + markers if lost and markers else []
    writes = list(dict.fromkeys([*_whole_save(case), file]))
    is_export = file.replaced_ns is None and not case.checkpoints_of([file.key])
    if is_export and save.is_committed is None and any(one.ends for one in case.job.saves):
        # last/ is a copy of the declared step_4/, and policy_5.pt has come long after it.
        return [one for one in writes if one.ended_ns > file.began_ns - DUE_NS]
    if is_export and _follows_pointer(case, file):
        return [file]
    return writes[_length_of_whole_save(case, writes, file) :]


def _follows_pointer(case: ComparedSave, file: Write) -> bool:
    """Returns whether an undeclared save has its weights and its CURRENT, and only then has begun out_4.dat."""
    save = case.save
    if save.is_committed is not None or is_named_like_state(file.key) or file in case.facts.lost:
        return False
    others = [one for one in save.files.values() if one is not file]
    last = max(others, key=lambda one: one.ended_ns, default=None)
    if last is None or last.is_data or last.replaced_ns is None or last.ended_ns > file.began_ns:
        return False
    weights = [one for one in save.large if one is not file]
    homes = {posixpath.dirname(one.key) for one in weights}
    return bool(weights) and posixpath.dirname(file.key) not in homes


def _state_after_end(case: ComparedSave, file: Write) -> list[Write] | None:
    """Decides about a small fixed name that is torn after the declared end of a save; None for other files.

    That save stays. So the version before returns only if it is of that save too.
    """
    saves, old_ns = case.job.saves[: case.job.saves.index(case.save) + 1], file.replaced_ns
    if len(saves) > 1 and [*case.save.files.values()] == [file]:
        saves.pop()  # nothing else shows that the next save has begun
    *earlier, save = saves
    ended_ns = max((one.ended_ns for one in save.writes if one.key in save.ends), default=0)
    if file.role in save.large_roles or not (
        old_ns and save.large and 0 < ended_ns <= file.began_ns
    ):
        return None
    if file.key in save.ends or file.is_by_product:
        return None
    before_ns = max((one.ended_ns for other in earlier for one in other.large), default=0)
    since_ns = (before_ns + save.large[0].began_ns) // 2
    return [file] if since_ns < old_ns < (ended_ns + file.began_ns) // 2 else []


def _length_of_whole_save(case: ComparedSave, writes: list[Write], broken: Write) -> int:
    """Returns how many of some changes are a whole checkpoint, of which the *broken* file is only a copy."""
    group_of, weights = case.facts.group_of, [one for one in writes if one in case.save.large]
    own, usual = group_of(broken.key), case.earlier[-1].files if case.earlier else {}
    before = [one for one in weights if one.ended_ns <= broken.began_ns and one is not broken]
    pair = [one.key for one in weights]
    is_twin = len(pair) == 2 and any(map(is_tracker, pair)) and any(map(group_of, pair))
    if is_twin and before and not damage_of(case, before[0]):
        # Lightning writes epoch=4.ckpt, and then the same as last.ckpt. Other jobs begin with last.pt.
        sizes = [before[0].size], [case.usual_size(broken)]
        return writes.index(broken) if covers(*sizes) and covers(*sizes[::-1]) else 0
    before = [one for one in before if not own or (group_of(one.key) or own).series != own.series]
    if not before or not all(group_of(one.key) and not damage_of(case, one) for one in before):
        return 0
    others = [one for one in weights if one not in before]
    # actor/latest has ended actor/step_4/, and nothing points to the export step_4_hf/.
    pointers = [one for one in writes if is_tracker(one.key) and not one.is_data]
    if not own or not pointers or is_optimizer(broken.key) or pointers[-1].is_open:
        return 0
    homes = tuple(directory_of(key) for key in usual if is_tracker(key))
    is_ended = before[-1].ended_ns <= pointers[-1].began_ns < others[0].began_ns
    is_whole = is_ended and all(one.key.startswith(homes) for one in before)
    return writes.index(pointers[-1]) + 1 if is_whole and not broken.key.startswith(homes) else 0


def _is_first_attempt(case: ComparedSave) -> bool:
    """Returns whether a job has died before it has repeated a save, in a run that it has begun."""
    job, save, facts = case.job, case.save, case.facts
    own = {key for one in job.saves for key in one.files}
    if case.has_precedent or job.loaded or not own.issuperset(facts.numbered_keys):
        return False
    if any(file.replaced_ns is not None for file in save.large):
        return False
    if any(file.ended_ns <= facts.accepted_ns for one in job.saves for file in one.large):
        return False
    writes = (write for writer in job.writers for write in writer.writes)
    if any(one.kind is Kind.DELETE and one.role in save.large_roles for one in writes):
        return False
    keys = [file.key for file in save.large]
    # A pause can divide a first save. Once the job has repeated itself, a new name is an export.
    roles = [role for one in job.saves for role in one.kind]
    if len(roles) > len(set(roles)):
        return False
    is_state = bool(case.checkpoints_of(keys)) or any(map(is_named_like_state, keys))
    is_recent = case.first_end.ended_ns - save.ended_ns < PATIENCE_NS
    return is_state and is_recent and case.first_end.has_died


def _since_loss(case: ComparedSave) -> list[Write]:
    """Returns the changes after the last instant at which all files of a save had a copy, with their checkpoint."""
    writes = [write for part in case.job.saves for write in part.writes]
    save = Burst(writes, case.save.large_roles)
    lost = [one for one in save.large if one in case.facts.lost and not case.job.is_best(one.key)]
    if not lost:
        return []
    began_ns, cut_ns = min(one.began_ns for one in lost), min(one.ended_ns for one in lost)
    checkpoints = case.checkpoints_of(file.key for file in lost)
    inside = {one for one in writes if checkpoints & case.checkpoints_of([one.key])}
    before = [file for file in save.files.values() if file.ended_ns < cut_ns]
    if weights := inside.intersection(before, save.large):
        has_paused = began_ns - max(file.ended_ns for file in weights) > DUE_NS
        if has_paused or any(is_tracker(file.key) for file in before):
            # step_1/ may have been whole before step_1/fp16.pt was added.
            return []
    # state.json must not outlive all weights.
    since_ns = cut_ns if {*before} & {*save.large} - inside else began_ns - DUE_NS

    def is_undone(write: Write) -> bool:
        if write in inside or write in case.facts.lost:
            return True
        if write.kind is Kind.DIRECTORY:  # it leaves only with all its files
            has_lost = any(file.key.startswith(write.key) for file in lost)
            return has_lost and ("#" in write.role or write.ended_ns >= cut_ns)
        if write.role in save.large_roles:
            # final.pt has a copy, and step_1/ has none.
            is_export = bool(checkpoints) and not case.checkpoints_of([write.key])
            return write.is_open or (write.ended_ns >= cut_ns and not is_export)
        return write.ended_ns >= since_ns and not (
            kind_of(write.key) is LOG or is_result(write.key)
        )

    others = under_final_names({write for one in case.job.writers for write in one.writes})
    small = (one for one in others if one.kind is Kind.FILE and not one.is_data)
    writes = [*writes, *(one for one in small if one.replaced_ns is None)]
    return list(filter(is_undone, dict.fromkeys(writes)))


def _whole_save(case: ComparedSave) -> list[Write]:
    """Returns the changes of a save and of its successors, without exports."""
    save, writes = case.save, []
    for later in case.job.saves[case.job.saves.index(save) :]:
        if later.kind & save.kind or not later.kind:
            writes += later.writes
    writes = _without_finished(case, writes)
    torn = [write for write in case.job.last_weights if _is_torn_export(case, write)]
    if (part := case.staged_part) and case.lacks(part.key) and not is_staged(part.key):
        torn.append(part)  # state_5.json is open, and so in no save yet
    writes = list(dict.fromkeys(writes + torn))
    if not case.exports:
        return writes
    # final/model.pt stays with final/config.json. A first step_5/ema.pt goes with step_5/.
    own = case.checkpoints_of(file.key for file in save.large if file.role in case.known_roles)
    return [
        write
        for write in writes
        if write.role in case.known_roles
        or write.kind is not Kind.FILE
        or own & case.checkpoints_of([write.key])
        or write in torn
    ]


def _without_finished(case: ComparedSave, writes: list[Write]) -> list[Write]:
    """Leaves out the files of epoch_3/, if step_4/ has followed so soon that they look like a part of it."""
    save, group_of = case.save, case.facts.group_of
    added = (one for one in writes if one.kind not in (Kind.DELETE, Kind.MOVE))
    groups = {write: group for write in added if (group := group_of(write.key))}
    numbers = {write: group.numbers for write, group in groups.items()}
    others = (
        one for other in case.job.saves if other.kind.isdisjoint(save.kind) for one in other.large
    )
    finished = {group.numbers for one in others if (group := group_of(one.key))}
    weights = [write for write in groups if write.role in save.large_roles]
    if not groups:
        return writes
    last = max(groups, key=lambda write: write.began_ns)
    own = [write for write in groups if numbers[write] == numbers[last]]
    if save.large and not weights:
        own = []  # the save has fixed names
    began_ns = min((write.began_ns for write in own), default=0)
    series = {groups[write].series for write in own if write.role in save.large_roles}
    before = [one for one in writes if one.kind is Kind.FILE and one.began_ns < began_ns]
    before = [one for one in before if not case.job.is_best(one.key)]
    # Two failed attempts are of one series, and a fixed name goes back with all that followed it.
    is_whole = set(save.writes).issuperset(own) and all(
        one in groups
        and not (one.role in save.large_roles and groups[one].series in series)
        and one.ended_ns < began_ns - SECOND_NS
        and not (one.is_open or one in case.facts.lost or case.how_torn(one))
        for one in before
    )
    if is_whole and save.is_committed is not False:
        finished.update(numbers[one] for one in weights if one.began_ns < began_ns)
    else:
        finished.difference_update(map(numbers.get, weights))
    finished.difference_update(map(numbers.get, own))
    return [write for write in writes if numbers.get(write) not in finished]


def _is_torn_export(case: ComparedSave, write: Write) -> bool:
    """Returns whether a new file of weights was begun inside a save, and is not finished either."""
    is_inside = write.replaced_ns is None and write.began_ns >= case.save.began_ns
    is_new = write.role not in case.known_roles
    return is_inside and is_new and bool(case.how_torn(write))
