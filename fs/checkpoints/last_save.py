"""Decides whether the last save of a job that has ended is undone. Pure.

After a recovery, the directory is as if the job had died just before its last save. `decide` asks the rules in turn.

Invariants:
- Unless a file is lost, nothing is undone without a precedent: an earlier save with the same names, numbers ignored,
  that this job has written or loaded.
- A save that the job has outlived stays, unless a file is lost.
- A format check that objects to the precedent too is wrong about this job.
"""

from __future__ import annotations

import itertools
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from fs.checkpoints.bursts import Burst
from fs.checkpoints.completeness import covers, has_final_marker, objection, rank_metadata_of
from fs.checkpoints.jobs import WritingJob
from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.learning import is_named_like_data
from fs.checkpoints.names import has_temporary, is_report, is_staged, recognise
from fs.checkpoints.records import SMALL_BYTES, may_hold_weights
from fs.checkpoints.writes import NODE_LOST, SECOND_NS, GroupOf, Kind, Write, role_in_job

# a job that lives on for the longer of these has finished its save
DUE_NS, DUE_SAVES = 5 * SECOND_NS, 3
EXIT_NS = 60 * SECOND_NS  # from the exception that cuts off a file to the end of its process
PRECEDENTS = 3
_NUMBER = re.compile(r"\d+")
Sizes = Mapping[str, int]  # by key


class Precedent(NamedTuple):
    """An earlier save. *deletes_first*: its job removed the last checkpoint before it saved."""

    sizes: Sizes
    length_ns: int = 0
    deletes_first: bool = False


class Facts(NamedTuple):
    """The state of a job's files. *verdicts*: what their contents show. *lost*: those without a copy.

    *loaded*: the whole save that the job has resumed from. *unrecorded*: files of the last save without an entry.
    *accepted_ns*: when `ckptfs wait` has last succeeded for the run.
    """

    verdicts: Mapping[Write, FileVerdict] = MappingProxyType({})
    lost: Container[Write] = ()
    loaded: Precedent | None = None
    unrecorded: Sizes = MappingProxyType({})
    group_of: GroupOf = recognise
    accepted_ns: int = 0


class Proof(NamedTuple):
    """*text*: names the file *key*. Unless that is lost, it completes "the process ended ..."."""

    key: str
    text: str


class Decision(NamedTuple):
    """The changes *writes* of *save* are undone, by the function *rule*. *reason*: a sentence about the file *key*."""

    save: Burst
    writes: list[Write]
    rule: str
    key: str
    reason: str


def decide(job: WritingJob, facts: Facts) -> Decision | None:
    """Returns what is undone now that a job has ended; None: nothing."""
    cases = [_Case(job, save, facts) for save in running_saves(job)]
    if len(cases) > 1 and cases[1].has_overtaken(cases[0]) and not _apply_rules(cases[1]):
        return None
    return next(filter(None, map(_apply_rules, cases)), None)


def _apply_rules(case: _Case) -> Decision | None:
    if case.is_evaluation:
        return None
    for rule in RULES if case.has_precedent else [has_lost_file, has_torn_file]:
        if (proof := rule(case)) and (writes := _scope(case, rule, proof)):
            reason = proof.text  # the end of a process is not why a file is lost
            if rule is not has_lost_file:
                reason = f"{case.first_end.describe_end()} {reason}"
            return Decision(case.save, writes, rule.__name__, proof.key, reason)
    return None


def running_saves(job: WritingJob) -> list[Burst]:
    """Returns the last save, after the one before it if that still had an open file: saves can overlap."""
    is_overlap = any(file.is_open for save in job.saves[-2:-1] for file in save.large)
    return job.saves[-2:] if is_overlap else job.saves[-1:]


# the rules


def has_lost_file(case: _Case) -> Proof | None:
    """All nodes that had 5/model.pt are lost. The marker 5/done goes with it."""
    for file in case.save.files.values():
        if file in case.facts.lost:
            return Proof(file.key, f"no copy of {file.key} is left")
    return None


def has_torn_file(case: _Case) -> Proof | None:
    """The job was killed inside optim.pt, or an exception has closed half of it. A whole file may be left open."""
    for file in case.save.files.values():
        if file.role not in case.known_roles:
            continue  # an export, which the job does not resume from
        verdict = case.verdict_of(file)
        if file.is_open and case.first_end.has_died and not verdict.is_whole:
            usual_size = min(case.usual.get(file.role, {}).values(), default=0)
            if (
                verdict.is_proof
                or case.ended_within(DUE_NS)
                or not covers([file.size], [usual_size or 1])
            ):
                return Proof(file.key, f"while {file.key} was open")
        if verdict.is_proof and case.ended_within(EXIT_NS):
            return Proof(file.key, f"and left {file.key} unfinished: {verdict.problem}")
    return None


def lacks_large_file(case: _Case) -> Proof | None:
    """The job died between model.pt and optim.pt, or before .metadata. Ranks wait for a missing rank for long."""
    if not case.first_end.has_died:
        return None
    for key in filter(case.is_large, case.missing()):
        is_of_rank = role_in_job(key) in case.present and len(case.job.writers) > 1
        if is_of_rank or case.ended_within(DUE_NS):
            return Proof(key, f"before it had written {case.next_name(key)}")
    problem = objection(case.sizes)
    is_usual = any(objection(precedent.sizes) for precedent in case.precedents)
    if problem and not is_usual and case.ended_within(DUE_NS):
        return Proof("", f"inside a save: {problem}")
    return None


def lacks_small_file(case: _Case) -> Proof | None:
    """The job was killed between last.pt and step.json. A handler of SIGTERM saves less on purpose."""
    missing = case.missing()
    if missing and case.first_end.has_died_suddenly and case.ended_within(DUE_NS):
        return Proof(missing[0], f"before it had written {case.next_name(missing[0])}")
    return None


Rule = Callable[["_Case"], Proof | None]
RULES: list[Rule] = [has_lost_file, has_torn_file, lacks_large_file, lacks_small_file]


def _scope(case: _Case, rule: Rule, proof: Proof) -> list[Write]:
    """Returns the changes that a proof undoes: the whole save, with three exceptions."""
    save = case.save
    if rule is has_torn_file and not case.has_precedent:
        # a first milestone.pt stays; last.pt returns if no other file can mix with it
        known = [file for file in save.files.values() if file.role in case.known_roles]
        return known if len(known) == 1 and known[0].replaced_ns is not None else []
    if case.is_data:
        # the finished shards of a data set stay
        return [save.files[proof.key]] if rule is has_torn_file else []
    if not case.precedents and not case.has_precedent:
        # `cp -r` has lost a file: its other files stay, but no marker may outlive the weights
        lost = [file for file in save.large if file in case.facts.lost]
        ended_ns = max((file.ended_ns for file in save.large), default=0)
        markers = [
            file for file in save.files.values() if file.began_ns >= ended_ns and not file.size
        ]
        return lost + markers if lost and markers else []
    return [
        write for later in case.job.saves[case.job.saves.index(save) :] for write in later.writes
    ]


# the terms of the rules


class _Case:
    """A save beside its precedents. *present*, *usual*: the sizes of its files, and of theirs, by role and key."""

    def __init__(self, job: WritingJob, save: Burst, facts: Facts) -> None:
        self.job, self.save, self.facts = job, save, facts
        self.first_end = min(
            job.writers,
            key=lambda writer: (not writer.has_died, not writer.ended_ns, writer.ended_ns),
        )
        self.sizes = {**facts.unrecorded, **_sizes_of(save)}
        earlier = job.saves[: job.saves.index(save)]
        self._alike = [other for other in earlier if self._is_like(other.files)]
        self._own = self._alike[-PRECEDENTS:]
        self.precedents = [
            Precedent(_sizes_of(other), other.ended_ns - other.began_ns) for other in self._own
        ] or self._loaded_precedents()
        if facts.unrecorded and facts.loaded and len(facts.unrecorded) > len(save.files):
            # its saves are too large for the record
            self._own, self.precedents = [], [facts.loaded]
        self.usual = _by_role(self.precedents[-1].sizes if self.precedents else {})
        self.sizes |= {file.key: file.size for file in save.writes if self._was_pruned(file)}
        self.present = _by_role(self.sizes)
        self.known_roles = {file.role for other in earlier for file in other.files.values()}
        self.known_roles |= {*self.usual, *map(role_in_job, job.loaded)}

    def _was_pruned(self, file: Write) -> bool:
        """Returns whether the job has finished a file, and then removed it on purpose."""
        if file.kind is not Kind.FILE or file.key in self.sizes or file.role not in self.usual:
            return False
        return covers([file.size], [min(self.usual[file.role].values())])

    def _is_like(self, keys: Iterable[str]) -> bool:
        """Returns whether this save has begun to write, or to remove, files like those of another."""
        roles = set(map(role_in_job, keys))
        if self.save.large:
            return any(file.role in roles for file in self.save.large)
        for key in keys:
            while key := posixpath.dirname(key):
                roles.add(role_in_job(key + "/"))
        changed = (key for write in self.save.writes for key in (write.key, write.source))
        return not roles.isdisjoint(map(role_in_job, changed))

    def _loaded_precedents(self) -> list[Precedent]:
        """Returns the save that the job has resumed from. Under unknown names, its files have the same numbers."""
        loaded, keys = self.facts.loaded, sorted(self.job.loaded)
        if loaded is None or not self._is_like(loaded.sizes):
            models = [key for key in keys if key not in self.sizes and self._is_like([key])]
            numbers = [_NUMBER.findall(key) for key in models]
            alike = [key for key in keys if _NUMBER.findall(key) in filter(None, numbers)]
            # data/shard_3.bin is no part of 3/model.pt
            alike = [key for key in alike if key in models or not is_named_like_data(key)]
            loaded = Precedent(dict.fromkeys(alike, SMALL_BYTES + 1))
        only_removes = all(write.kind in (Kind.DELETE, Kind.MOVE) for write in self.save.writes)
        rotates = any(
            write.replaced_ns for write in self.save.writes
        )  # last.pt over the old last.bak
        if not loaded.sizes or (only_removes and not (loaded.deletes_first or rotates)):
            return []
        return [loaded]

    @property
    def has_precedent(self) -> bool:
        """False also beside a finished large file of a new name, such as final.pt: the job has saved another way."""
        new = [file for file in self.save.large if file.role not in self.known_roles]
        if any(not (file.is_open or self.job.is_best(file.key)) for file in new):
            return False
        return bool(self.precedents) or len(new) < len(self.save.large)

    @property
    def is_evaluation(self) -> bool:
        """Whether the process has read step_5/model.pt of another one, and adds its own files to step_5/."""
        own = {file.role for save in self.job.saves for file in save.files.values()}
        read = (self.facts.group_of(key) for key in self.job.loaded if role_in_job(key) not in own)
        written = {group.name for group in map(self.facts.group_of, self.save.files) if group}
        return any(group and group.name in written for group in read)

    def has_overtaken(self, other: _Case) -> bool:
        """Returns whether this save has all that a slower one should have: the job will not resume from that."""
        roles = {*other.usual, *other.present}
        if not other.usual or not roles <= self.present.keys():
            return False
        return all(
            covers(self.present[role].values(), sizes.values())
            for role, sizes in other.usual.items()
            if role in self.save.large_roles
        )

    def next_name(self, key: str) -> str:
        """Returns the name that a file of the precedent would have in this save."""
        old, groups = (
            self.facts.group_of(key),
            (self.facts.group_of(one.key) for one in self.save.large),
        )
        new = next(
            (group for group in groups if group and old and group.series == old.series), None
        )
        if old and new and old.label in key:
            return key.replace(old.label, new.label)
        return f"a file like {key}" if _NUMBER.search(key) else key

    @property
    def is_data(self) -> bool:
        """Whether the names say data (shard_5.bin), and the job does not write the same ones in each save."""
        keys = {file.key for save in (self.save, *self._own[-1:]) for file in save.large}
        if any(file.key in other.files for other in self._own for file in self.save.large):
            return False
        return bool(keys) and all(
            is_named_like_data(key) and not self.facts.group_of(key) for key in keys
        )

    def is_large(self, key: str) -> bool:
        role = role_in_job(key)
        is_loaded = not self._own and may_hold_weights(key, self.usual[role][key])
        return role in self.save.large_roles or is_loaded

    def verdict_of(self, file: Write) -> FileVerdict:
        """Returns what the contents of a file show, unless those of its precedent show the same."""
        verdicts, usual_sizes = self.facts.verdicts, self.usual.get(file.role, {}).values()
        # the exception that has ended the job has closed step.json
        is_last = (
            file is self.save.writes[-1] and self.first_end.has_died and self.ended_within(DUE_NS)
        )
        is_last = is_last and not is_report(file.key)
        if not file.size and min(usual_sizes, default=0) and not self._may_be_empty(file):
            return FileVerdict(
                "it is empty", is_proof=is_last or file.role in self.save.large_roles
            )
        verdict = verdicts.get(file, FileVerdict())
        if not verdict.problem:
            return verdict
        models = (model for other in self._own[-1:] for model in other.files.values())
        if any(
            model.role == file.role and model in verdicts and verdicts[model].problem
            for model in models
        ):
            return FileVerdict()
        is_short = (
            is_last and file.size < min(usual_sizes, default=0) and file.key.endswith(".json")
        )
        return FileVerdict(verdict.problem, verdict.is_proof or is_short)

    def _may_be_empty(self, file: Write) -> bool:
        """Returns whether a marker confirms a file. DCP leaves an empty shard for a rank without tensors."""
        directory, name = posixpath.split(file.key)
        indexes = (".metadata", own) if (own := rank_metadata_of(name)) else ()
        is_indexed = any(posixpath.join(directory, index) in self.sizes for index in indexes)
        return is_indexed or has_final_marker(self.sizes)

    def ended_within(self, limit_ns: int) -> bool:
        """Returns whether the first end came soon after the job's last work on the save, also on a temporary file."""
        lengths_ns = (DUE_SAVES * precedent.length_ns for precedent in self.precedents)
        limit_ns, busy_ns = max([limit_ns, *lengths_ns]), self.save.ended_ns
        writes = (write for writer in self.job.writers for write in writer.writes)
        is_unfinished = is_staged if any(map(has_temporary, self.save.files)) else has_temporary
        staged = [one for one in writes if one.size > SMALL_BYTES and is_unfinished(one.key)]
        busy_ns = max(
            [busy_ns, *(one.ended_ns for one in staged if one.began_ns <= busy_ns + limit_ns)]
        )
        return self.first_end.ended_ns <= busy_ns + limit_ns

    def missing(self) -> list[str]:
        """Returns one file for each role that all precedents have, and of which the save has less."""
        if self._is_accepted() or not self._follows_its_precedent():
            return []
        models, missing = [_by_role(precedent.sizes) for precedent in self.precedents], []
        for role, usual in self.usual.items():
            own, key = self.present.get(role, {}), max(usual)
            count = min(len(model.get(role, ())) for model in models)
            if not count or self.job.is_best(key) or (not own and self._is_optional(key)):
                continue
            if own and self.is_large(key):
                # after resharding, fewer files hold the same bytes
                least_bytes = sum(usual.values()) - min(usual.values()) / 2
                is_short = len(own) < len(usual) and sum(own.values()) < least_bytes
                is_short &= not has_final_marker(self.sizes)
            else:
                is_short = len(own) < (count if self._own else 1)
            if is_short:
                missing.append(max(usual.keys() - own.keys(), default=key))
        return [] if len(missing) == 1 and self._is_by_product(missing[0]) else missing

    def _is_accepted(self) -> bool:
        """Returns whether `ckptfs wait` has confirmed the save. A monitor's wait between two of its files has not."""
        pause_ns = 0
        if self._own and self.first_end.has_died_suddenly:
            for first, second in itertools.pairwise(self._own[-1].large):
                pause_ns = max(pause_ns, second.began_ns - first.ended_ns)
        return self.save.ended_ns + pause_ns <= self.facts.accepted_ns

    def _is_by_product(self, key: str) -> bool:
        """Returns whether the job has read last.pt and never min_loss.pt, which it writes last, with the same size."""
        read = set(map(role_in_job, self.job.loaded))
        if not self._own or role_in_job(key) in read or role_in_job(key) in self.present:
            return False
        weights = self._own[-1].large
        if not weights or weights[-1].key != key or self.facts.group_of(key):
            return False
        size = weights[-1].size
        originals = (file.size for file in weights if file.role in read)
        return any(covers([size], [other]) and covers([other], [size]) for other in originals)

    def _follows_its_precedent(self) -> bool:
        """Returns False if fixed names were written only once, and now in another order or size: that is an edit."""
        if len(self._own) != 1 or not any(
            file.key in self._own[0].files for file in self.save.large
        ):
            return True
        pairs = zip(self.save.large, self._own[0].large, strict=False)
        return all(new.role == old.role and covers([new.size], [old.size]) for new, old in pairs)

    def _is_optional(self, key: str) -> bool:
        """Returns whether a save may lack all files like one of its precedent."""
        if is_report(key):
            return True
        if not self._own:
            # a lone process needs no weights that it has not loaded, as `cp model.pt` does not
            is_lone = len(self.job.writers) == 1 and self.first_end.status != NODE_LOST
            is_loaded = role_in_job(key) in map(role_in_job, self.job.loaded)
            return is_lone and self.is_large(key) and not is_loaded
        file, group_of = self._own[-1].files[key], self.facts.group_of
        begun = [other for other in self._own[-1].large if other.role in self.present]
        if not begun:
            return False
        # epoch_5.ckpt would have come before last.ckpt, so the job has skipped it
        is_skipped = all(self._is_passed(file.role, save) for save in self._own)
        # preds.npz comes after a validation
        is_late = file.began_ns > max(other.ended_ns for other in begun) + SECOND_NS
        is_result = is_late and is_named_like_data(posixpath.basename(key))
        # epoch_0.pt beside last.pt may come only in every tenth save
        is_rare = (
            len(self._own) == 1 and group_of(key) and not any(group_of(one.key) for one in begun)
        )
        return bool(is_skipped or is_result or is_rare) or self._was_left_out(file.role)

    def _was_left_out(self, role: str) -> bool:
        """Returns whether the job has gone on before without a file that it had written: the loss had not improved."""
        has_role = [any(file.role == role for file in save.files.values()) for save in self._alike]
        return not all(has_role[has_role.index(True) :])

    def _is_passed(self, role: str, precedent: Burst) -> bool:
        """Returns whether the writer of a role went on to weights that it has written in this save too."""
        last = [file for file in precedent.files.values() if file.role == role][-1]
        written = {(file.writer, file.role) for file in self.save.large}
        earlier = {file.role for file in precedent.large if file.began_ns < last.ended_ns}
        later = {file.role for file in precedent.large} - earlier - {role}
        return any((last.writer, other) in written for other in later)


def _sizes_of(save: Burst) -> dict[str, int]:
    return {key: file.size for key, file in save.files.items()}


def _by_role(sizes: Sizes) -> dict[str, dict[str, int]]:
    roles: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for key, size in sizes.items():
        roles[role_in_job(key)][key] = size
    return dict(roles)
