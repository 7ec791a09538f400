"""Says whether a save is whole. The keeper and the recovery ask here, and all others ask the keeper. Pure.

Invariants:
- Evidence has an order: the files, then a declaration, then the job's habits. The first that has an answer decides.
- A save is *declared* if a file ends it: that of `commit`, or a framework's marker (fs.writers.declared).
- Habits break no save. They can only give its verdict a doubt, so that `ckptfs status` claims less.
"""

import posixpath
from functools import partial

from fs.checkpoints.completeness import objection
from fs.checkpoints.save import Evidence, SaveVerdict, Wholeness
from fs.checkpoints.vocabulary import is_result
from fs.writers.bursts import EndedBy
from fs.writers.writes import Write, Writer, role_in_job
from replicator.saves.recovery_rules.comparison import ComparedSave


def judge_save(case: ComparedSave) -> SaveVerdict:
    """Returns the verdict on a save, with its reason."""
    save, death = case.save, case.first_end.describe_end()
    certain, guessed = (
        partial(SaveVerdict, evidence=one) for one in (Evidence.CERTAIN, Evidence.GUESSED)
    )
    if case.is_evaluation:
        # A process has read step_5/model.pt, and writes step_5/probe.pt.
        return SaveVerdict(reason="the process only adds to a checkpoint that it has read")

    # 1. The files.
    if (file := _damaged_part(case)) is not None:
        # All nodes that had step_5/model.pt are lost, or the job was killed inside it.
        return certain(Wholeness.BROKEN, damage_of(case, file), file.key)
    if case.first_end.has_died and not case.has_end and (staged := case.staged_part):
        # model.pt is new, and optim.pt.tmp has not become optim.pt.
        return certain(Wholeness.BROKEN, f"{death} and left {staged.key} unfinished")

    # 2. A declaration.
    end = posixpath.basename(case.end)
    if case.has_end:
        if late := case.late_rank:
            # DeepSpeed 0.17 writes `latest` without a barrier, and rank 2 has not begun its shard.
            verdict = _unfinished(case, late.key, case.next_name(late.key), late.process)
            return verdict._replace(is_of_rank=verdict.is_unfinished)
        # step_5/ has `latest`. If it also has fewer shards than step_4/, the job may have shrunk.
        lack = max(
            case.unindexed_lacks, key=lambda key: role_in_job(key) in case.present, default=""
        )
        return SaveVerdict(
            Wholeness.WHOLE, f"the save has its {end}", lack, evidence=Evidence.DECLARED
        )
    if case.has_precedent and not (case.is_conversion or case.has_only_outputs):
        if save.ended_by is EndedBy.COMMIT:
            # model.pt is new, and meta.json is not.
            return _unfinished(case, case.end, case.end)
        may_be_meant = case.is_accepted or case.may_be_final
        if end and not may_be_meant:
            # `latest` still names step_4/.
            return _unfinished(case, end, case.next_name(case.end))
        is_usually_whole = case.precedents and not any(
            objection(one.sizes) for one in case.precedents
        )
        if is_usually_whole and not may_be_meant and (problem := objection(case.sizes)):
            # step_5/model/ has shards of DCP, and no .metadata.
            return _unfinished(case, "", f"the whole save: {problem}")

    # 3. Habits.
    if not case.precedents or case.is_data:
        # It is a first save, or shard_5.bin of a data set.
        return SaveVerdict(reason="the job has no earlier save like this one")
    if not case.missing:
        # model.pt and optim.pt are new, as in each save.
        return guessed(Wholeness.WHOLE, "the save has all its usual files")
    if case.first_end.has_ended_well:
        # The last save has only model.pt.
        return guessed(reason="the job has ended well")
    if case.is_accepted:
        return guessed(reason="`ckptfs wait` has confirmed the save")
    # The job was killed between model.pt and optim.pt. Or that is its final model, and its report has failed.
    key = case.missing[0]
    return guessed(reason=f"the save lacks {case.next_name(key)}; {_remedy(case)}", key=key)


def damage_of(case: ComparedSave, file: Write) -> str:
    """Returns a sentence if a file is lost, or is torn and like those of earlier saves; otherwise ""."""
    if file in case.facts.lost:
        return f"no copy of {file.key} is left"
    text = case.how_torn(file) if file.role in case.known_roles else ""
    return text and f"{case.first_end.describe_end()} {text}"


def _damaged_part(case: ComparedSave) -> Write | None:
    """Returns a damaged file without which the save is broken. Lost files come first, and results last."""
    files = sorted(
        case.save.files.values(), key=lambda one: (one not in case.facts.lost, is_result(one.key))
    )
    return next((one for one in files if damage_of(case, one) and not case.is_beside(one)), None)


def _unfinished(case: ComparedSave, key: str, name: str, late: Writer | None = None) -> SaveVerdict:
    """Returns the verdict on a declared save that lacks the file *name*. *late*: the rank that owes it."""
    end = late if late and late.has_died else case.first_end
    text, state = f"before it had written {name}", Wholeness.BROKEN
    if case.job.awaited or (late and not late.ended_ns):
        state = Wholeness.RUNNING
    elif end.has_ended_well:
        # The job has saved only model.pt at its end, on purpose.
        return SaveVerdict(reason=f"the job ended well {text}", evidence=Evidence.DECLARED)
    return SaveVerdict(state, f"{end.describe_end()} {text}", key, evidence=Evidence.DECLARED)


def _remedy(case: ComparedSave) -> str:
    if case.facts.commit:
        return f"to settle this, end each save with {case.facts.commit}, as `commit` says"
    if case.marker:
        return "it may be a final model"
    name = posixpath.basename(role_in_job(case.last_file).partition(" ")[0]).replace("#", "*")
    if name and not case.is_large(case.last_file):
        return f'if {name} ends each save, `commit = "{name}"` in a rule settles this'
    return 'to settle this, end each save with a file done.json, and set `commit = "done.json"` in a rule'
