"""Compares a save with its precedents: earlier saves with the same names, numbers ignored. Pure.

These are the terms of the rules in replicator.saves.recovery_rules.verdicts.

Invariants:
- A precedent is a save that the job has written or loaded.
- A format check that objects to the precedent too is wrong about this job.
"""

import functools
import itertools
import posixpath
import re
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from fs.checkpoints.completeness import covers, has_final_marker, rank_metadata_of, shape_of
from fs.checkpoints.frameworks import FINAL_MARKERS
from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.kinds import SMALL_BYTES, WEIGHTS, kind_of
from fs.checkpoints.lacks import missing_roles
from fs.checkpoints.learning import is_named_like_data, is_named_like_state
from fs.checkpoints.names import has_temporary, is_staged, recognise
from fs.checkpoints.pointers import is_index
from fs.checkpoints.vocabulary import is_named_like_marker, is_optimizer, is_result, is_tracker
from fs.writers.bursts import Burst, EndedBy, name_shape
from fs.writers.writes import (
    NODE_LOST,
    SECOND_NS,
    GroupOf,
    Kind,
    Write,
    Writer,
    role_in_job,
)
from replicator.saves.recovery_rules.jobs import WritingJob, state_of_child

# a job that lives on for the longer of these has finished its save
DUE_NS, DUE_SAVES = 5 * SECOND_NS, 3
NOTICED_NS = 30 * SECOND_NS  # the loss of a node shows within this time
PRECEDENTS = 3
_NUMBER = re.compile(r"\d+")
Sizes = Mapping[str, int]  # by key


class Precedent(NamedTuple):
    """An earlier save. *deletes_first*: its job removed the last checkpoint before it saved. *last*: its last file."""

    sizes: Sizes
    length_ns: int = 0
    deletes_first: bool = False
    last: str = ""

    @classmethod
    def of(cls, save: Burst) -> Precedent:
        files = (file for file in save.files.values() if not is_result(file.key))
        last = max(files, key=lambda file: (file.key in save.ends, file.ended_ns), default=None)
        ended_ns = max(write.ended_ns for write in save.own)
        return cls(_sizes_of(save), ended_ns - save.began_ns, last=last.key if last else "")


class Facts(NamedTuple):
    """The state of a job's files.

    verdicts: what their contents show
    lost: those without a copy
    loaded: the whole save that the job has resumed from
    unrecorded: files of the last save without an entry
    accepted_ns: when `ckptfs wait` has last succeeded for the run
    saved_keys: the fixed names that any job usually saves here
    numbered_keys: the weights of the checkpoint before, if the series is numbered
    node_lost_ns: when a node was last lost that has written the run, but not this save
    commit: the setting of its rule
    """

    verdicts: Mapping[Write, FileVerdict] = MappingProxyType({})
    lost: Container[Write] = ()
    loaded: Precedent | None = None
    unrecorded: Sizes = MappingProxyType({})
    group_of: GroupOf = recognise
    accepted_ns: int = 0
    saved_keys: Collection[str] = ()
    numbered_keys: Collection[str] = ()
    node_lost_ns: int = 0
    commit: str = ""


class LateRank(NamedTuple):
    """*key*: a file of an earlier save, like the one that the *process* owes."""

    process: Writer
    key: str


class ComparedSave:
    """A save beside its precedents. *present*, *usual*: the sizes of its files, and of theirs, by role and key.

    *earlier*: the precedents that the job has written itself.
    """

    def __init__(self, job: WritingJob, save: Burst, facts: Facts) -> None:
        self.job, self.save, self.facts = job, save, facts
        self.sizes = {**facts.unrecorded, **_sizes_of(save)}
        self._loaded_roles = set(map(role_in_job, job.loaded))
        self._read_roles = set(map(role_in_job, job.resumed_from))
        earlier = job.saves[: job.saves.index(save)]
        self._alike = [other for other in earlier if self._is_like(other.files)]
        self.earlier = self._alike[-PRECEDENTS:]
        self.precedents = list(map(Precedent.of, self.earlier)) or self._loaded_precedents()
        self.usual = _by_role(self.precedents[-1].sizes if self.precedents else {})
        self.sizes |= {file.key: file.size for file in save.writes if self._was_pruned(file)}
        for later in job.saves[len(earlier) + 1 :]:
            if later.kind.isdisjoint(save.kind):
                # An export has come between step_5/ and its `latest`.
                self.sizes |= {key: one.size for key, one in later.files.items() if is_tracker(key)}
        self._due_ns = max([DUE_NS, *(DUE_SAVES * one.length_ns for one in self.precedents)])
        self._savers = {write.writer for write in save.files.values()}
        self._ranks = [writer for writer in job.writers if not self.has_left(writer)]
        self.first_end = job._replace(writers=self._ranks or job.writers).first_end
        if not self.first_end.has_died:
            # A trainer can end well without a look at the status of its fork.
            self.first_end = next(filter(self._has_died_in_save, job.helpers), self.first_end)
        self.present = _by_role(self.sizes)
        self.known_roles = {file.role for other in earlier for file in other.files.values()}
        self.known_roles |= {*self.usual, *self._loaded_roles, *map(role_in_job, facts.saved_keys)}

    def _has_died_in_save(self, helper: Writer) -> bool:
        if not helper.has_died:
            return False
        weights = {(file.ino, file.began_ns) for file in self.save.large}
        return any((write.ino, write.began_ns) in weights for write in state_of_child(helper))

    def _was_pruned(self, file: Write) -> bool:
        """Returns whether the job has finished a file, and then removed it on purpose."""
        if file.kind is not Kind.FILE or file.key in self.sizes or file.role not in self.usual:
            return False
        return covers([file.size], [min(self.usual[file.role].values())])

    def _is_like(self, keys: Iterable[str]) -> bool:
        """Returns whether this save has begun to write, or to remove, files like those of another."""
        roles = set(map(role_in_job, keys))
        if self.save.large:
            return not roles.isdisjoint(self.save.kind)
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
            # data/shard_3.bin is no part of 3/model.pt.
            alike = [key for key in alike if key in models or not is_named_like_data(key)]
            loaded = Precedent(dict.fromkeys(alike, SMALL_BYTES + 1))
        only_removes = all(write.kind in (Kind.DELETE, Kind.MOVE) for write in self.save.writes)
        # The job has renamed last.pt over the old last.bak.
        rotates = any(write.replaced_ns for write in self.save.writes)
        if not loaded.sizes or (only_removes and not (loaded.deletes_first or rotates)):
            return []
        return [loaded]

    # kinds of saves

    @property
    def has_precedent(self) -> bool:
        if self.save.is_committed is False and any(save.ends for save in self.job.saves):
            return True  # epoch_3/ follows step_2/, whatever their names are
        return bool(self.precedents) or not self.known_roles.isdisjoint(self.save.kind)

    @functools.cached_property
    def exports(self) -> list[Write]:
        """Its finished large files of a new name, such as final.pt."""
        new = (file for file in self.save.large if file.role not in self.known_roles)
        return [file for file in new if not (file.is_open or self.job.is_best(file.key))]

    @property
    def is_evaluation(self) -> bool:
        """Whether the process has read step_5/model.pt of another one, and adds its own files to step_5/."""
        own = {file.role for save in self.job.saves for file in save.files.values()}
        read = (key for key in self.job.loaded if role_in_job(key) not in own)
        return bool(self.checkpoints_of(read) & self.checkpoints_of(self.save.files))

    @property
    def is_conversion(self) -> bool:
        """Whether the process has read step_5/model.pt, and then overwrites it."""
        replaced = (file.key for file in self.save.large if file.replaced_ns is not None)
        return bool(self.checkpoints_of(self.job.loaded.intersection(replaced)))

    @property
    def is_data(self) -> bool:
        """Whether the names say data (shard_5.bin), and the job does not write the same ones in each save."""
        keys = {file.key for save in (self.save, *self.earlier[-1:]) for file in save.large}
        repeated = (self.job.loaded & self.job.resumed_from).union(
            *(other.files for other in self.earlier)
        )
        if any(file.key in repeated for file in self.save.large):
            return False
        return bool(keys) and all(map(is_named_like_data, keys)) and not self.checkpoints_of(keys)

    def is_output(self, key: str) -> bool:
        """Returns whether no job resumes from a file: preds_5.npz, but not predictions_model.pt."""
        is_state = role_in_job(key) in self._read_roles or (
            kind_of(key) is WEIGHTS and is_named_like_state(key)
        )
        return is_result(key) and not is_state

    def checkpoints_of(self, keys: Iterable[str]) -> set[str]:
        return {group.name for group in map(self.facts.group_of, keys) if group}

    # contents

    def verdict_of(self, file: Write) -> FileVerdict:
        """Returns what the contents of a file show, unless those of its precedent show the same."""
        if file.kind is Kind.LINK:
            # A link such as `latest` has no size in the record, and appears at once.
            return FileVerdict()
        verdicts, usual_size = self.facts.verdicts, self.usual_size(file)
        # The exception that has ended the job has closed step.json.
        is_last = file is self.save.writes[-1] and not is_result(file.key)
        is_last = is_last and self.first_end.has_died and self.has_ended_in_time
        verdict = verdicts.get(file, FileVerdict())
        # A synced file has no size in the record until the news of its close arrives.
        is_empty = not (file.size or (file.is_open and verdict.is_whole))
        if is_empty and usual_size and not self._may_be_empty(file):
            return FileVerdict("it is empty", is_last or file.role in self.save.large_roles)
        if not verdict.problem:
            return verdict
        for model in self.earlier[-1].files.values() if self.earlier else ():
            if model.role == file.role and verdicts.get(model, FileVerdict()).problem:
                return FileVerdict()
        is_short = is_last and file.size < usual_size and file.key.endswith(".json")
        return FileVerdict(verdict.problem, verdict.is_proof or is_short)

    def how_torn(self, file: Write) -> str:
        """Completes "the process ended ..." if a file is torn; otherwise returns ""."""
        verdict = self.verdict_of(file)
        is_open = file.is_open and file.key not in self.save.ends
        if is_open and self.first_end.has_died and not verdict.is_whole:
            # The job was killed inside optim.pt. It may also have forgotten to close a whole file long ago.
            is_short = not covers([file.size], [self.usual_size(file) or 1])
            if is_short or self.has_ended_in_time:
                return f"while {file.key} was open"
        if verdict.is_proof:
            # An exception has closed half of optim.pt.
            return f"and left {file.key} unfinished: {verdict.problem}"
        return ""

    def is_finished_work(self, file: Write) -> bool:
        """Returns whether a file is shard_4.bin or preds_5.npz, so that the files before it stay without it."""
        is_output = file.is_data and (self.is_output(file.key) or self._is_new_data(file))
        is_shard = self.is_data and self.save.is_committed is None
        return (
            is_shard or (is_output and self.save.is_committed is not False) or self.has_only_outputs
        )

    def _is_new_data(self, file: Write) -> bool:
        """Returns True for out_5.bin of a job that saves other weights."""
        is_own = self.facts.group_of(file.key) or file.role in self._read_roles
        if is_own or file.replaced_ns is not None or not is_named_like_output(file.key):
            return False
        weights = (one for save in self.job.saves for one in save.large)
        return not all(is_named_like_output(one.key) for one in weights)

    def may_be_output(self, file: Write) -> bool:
        """Returns True for table_5.json after weights that are not numbered like it."""
        group_of, key = self.facts.group_of, file.key
        is_part = (
            is_named_like_state(key) or is_named_like_marker(key) or file.role in self._read_roles
        )
        is_new = (
            file.replaced_ns is None and "#" in posixpath.basename(file.role) and not group_of(key)
        )
        if is_part or not is_new or self.save.is_committed is False:
            return False
        others = [one for one in self.save.large if one.role != file.role]
        home = posixpath.dirname(key)
        return bool(others) and all(
            one.ended_ns <= file.began_ns
            and (one.replaced_ns or group_of(one.key) or posixpath.dirname(one.key) != home)
            for one in others
        )

    @property
    def has_only_outputs(self) -> bool:
        """Whether all its files are such outputs, so that no save has begun."""
        return bool(self.save.writes) and all(
            one.is_data and self._is_new_data(one) for one in self.save.writes
        )

    def is_beside(self, file: Write) -> bool:
        """Returns whether the save needs no such file: a result, best.pt, or an export after meta.json."""
        save = self.save
        if (
            self.is_finished_work(file)
            or file.role in save.after_commit
            or self.may_be_output(file)
        ):
            return True
        if file in self.facts.lost or not self.job.is_best(file.key) or not self.precedents:
            return False
        # The job must have finished its save, and only then written best.pt.
        own = [one for one in save.files.values() if not self.job.is_best(one.key)]
        return bool(own) and save.is_committed is not False and not any(map(self.how_torn, own))

    @functools.cached_property
    def staged_part(self) -> Write | None:
        """A file that the save lacks, and that the job has left open, or under a temporary name."""
        lacking = set(map(role_in_job, self.missing))
        models = (one for save in self.earlier for one in save.files.values())
        sources = [one.source for one in models if one.source and one.role in lacking]
        left: dict[str, Write] = {}
        for write in (one for writer in self.job.writers if lacking for one in writer.writes):
            left.pop(write.source or write.key, None)
            if write.kind is Kind.FILE and write.ended_ns >= self.save.began_ns:
                left[write.key] = write

        delivered = {one.writer for one in self.save.large}

        def is_part(write: Write) -> bool:
            if write.writer in delivered and write.began_ns > self.save.ended_ns + self._due_ns:
                return False  # its process has paused, so this may begin the next save
            if write.role in lacking:
                return write.is_open and write.began_ns >= self.save.began_ns
            if is_staged(write.key) and write.role.startswith(tuple(lacking)):
                return True
            shape = name_shape(write.key)
            return any(
                role_in_job(one) == write.role or name_shape(one) == shape for one in sources
            )

        return next(
            (one for key, one in left.items() if key not in self.sizes and is_part(one)), None
        )

    def usual_size(self, file: Write) -> int:
        return min(self.usual.get(file.role, {}).values(), default=0)

    def _may_be_empty(self, file: Write) -> bool:
        """Returns whether a marker confirms a file. DCP leaves an empty shard for a rank without tensors."""
        has_commit = self.save.ended_by is EndedBy.COMMIT and bool(self.save.ends)
        return self._is_indexed(file.key) or has_commit or has_final_marker(self.sizes)

    def _is_indexed(self, key: str) -> bool:
        directory, name = posixpath.split(key)
        indexes = (".metadata", own) if (own := rank_metadata_of(name)) else ()
        return any(posixpath.join(directory, index) in self.sizes for index in indexes)

    # the end of a save

    @functools.cached_property
    def last_file(self) -> str:
        """The file with which all precedents end, as the last one has named it; or ""."""
        roles = {role_in_job(precedent.last) for precedent in self.precedents}
        return self.precedents[-1].last if len(roles) == 1 else ""

    @functools.cached_property
    def marker(self) -> str:
        """The `last_file` if it is a framework's tracker or final marker; or ""."""
        if not (key := self.last_file):
            return ""
        if self.earlier and self.earlier[-1].ended_by is EndedBy.MARKER:
            return key if key in self.earlier[-1].ends else ""
        sizes = self.precedents[-1].sizes
        if FINAL_MARKERS.fullmatch(posixpath.basename(key)):
            return key if has_final_marker(sizes, knows_ranks=True) else ""
        # last.pt holds weights, and only a link of that name is a tracker.
        holds_weights = sizes[key] and self.is_large(key)
        return key if is_tracker(key) and self.checkpoints_of(sizes) and not holds_weights else ""

    @functools.cached_property
    def end(self) -> str:
        """The file that declares the end of such a save, or "" if none does."""
        save = self.save
        if save.ended_by is EndedBy.COMMIT:
            return self.facts.commit
        if save.ended_by is EndedBy.MARKER and (save.ends or not self.precedents):
            return self.marker or max(
                (key for one in self.job.saves for key in one.ends), default=""
            )
        return self.marker

    @property
    def has_end(self) -> bool:
        if self.save.is_committed or self.save.ended_by is EndedBy.COMMIT:
            return bool(self.save.ends)
        # A process without a record may have written the marker.
        return bool(self.marker) and not self.lacks(self.marker)

    @functools.cached_property
    def has_ended_in_time(self) -> bool:
        """Whether the first end came inside the usual time of a save. Work on a temporary file counts."""
        is_unfinished = is_staged if any(map(has_temporary, self.save.files)) else has_temporary
        busy_ns = self.save.ended_ns
        for writer in self.job.writers:
            for write in writer.writes:
                is_near = write.began_ns <= self.save.ended_ns + self._due_ns
                if is_near and write.size > SMALL_BYTES and is_unfinished(write.key):
                    busy_ns = max(busy_ns, write.ended_ns)
        return self.first_end.ended_ns <= busy_ns + self._due_ns

    @property
    def may_be_final(self) -> bool:
        """Whether the job has finished a model without its optimizer, and has then gone on to other work."""
        save = self.save
        if not save.large or any(is_optimizer(file.key) for file in save.large):
            return False
        if any(is_index(key) or role_in_job(key) in self.present for key in self.missing):
            return False
        writes = (write for writer in self.job.writers for write in writer.writes)
        recent = [one for one in writes if one.began_ns >= save.began_ns and one.is_data]
        if any(write.is_open for write in recent):
            return False
        pauses_ns = [one.longest_pause_ns for one in self.earlier]
        pause_ns = max(pauses_ns or [one.length_ns for one in self.precedents], default=0)
        busy_ns = max([save.ended_ns, *(write.ended_ns for write in recent)])
        return self.first_end.ended_ns > busy_ns + max(DUE_NS, DUE_SAVES * pause_ns)

    @property
    def is_accepted(self) -> bool:
        """Whether `ckptfs wait` has confirmed the save. A monitor's wait between two of its files has not."""
        pause_ns = 0
        if self.earlier and self.first_end.has_died:
            for first, second in itertools.pairwise(self.earlier[-1].large):
                pause_ns = max(pause_ns, second.began_ns - first.ended_ns)
        # A wait after the death, as at the end of `ckptfs run`, knows nothing about the save.
        is_after_death = (
            self.first_end.status > 0 and self.first_end.ended_ns < self.facts.accepted_ns
        )
        return self.save.ended_ns + pause_ns <= self.facts.accepted_ns and not is_after_death

    # ranks

    @functools.cached_property
    def late_rank(self) -> LateRank | None:
        """A process that owes a file which it has written in each of the last saves of this job."""
        if not (self.earlier and self.unindexed_lacks):
            return None
        short = set(map(role_in_job, self.unindexed_lacks))
        *older, due = (
            {
                (one.writer, one.role): one.key
                for one in save.files.values()
                if one not in save.followers
            }
            for save in self.earlier
        )
        due = {
            pair: due[pair]
            for pair in due
            if pair[1] in short and all(pair in one for one in older)
        }
        written = {(one.writer, one.role) for one in self.save.writes if one.kind is Kind.FILE}
        savers, roles = {writer for writer, _ in written}, {role for _, role in written}
        skipped = {role for writer, role in due if writer in savers} - roles
        processes = {one.id: one for one in (*self.job.writers, *self.job.neighbours)}
        for (writer, role), key in due.items():
            if (process := processes.get(writer)) is None or (writer, role) in written:
                continue
            has_finished = process.has_ended_well and process.ended_ns < self.save.began_ns
            # A second process may write replay.pkl only at times.
            is_needed = role in roles or (role not in skipped and is_named_like_state(key))
            if is_needed and not (has_finished or self.has_left(process)):
                return LateRank(process, key)
        return None

    def has_left(self, writer: Writer) -> bool:
        """Returns whether a process was seen to end long before this save, so that the job has gone on without it."""
        # A process whose node is only silent may still write its file.
        ended_ns = 0 if writer.status == NODE_LOST else writer.ended_ns
        return writer.id not in self._savers and 0 < ended_ns < self.save.began_ns - self._due_ns

    @property
    def _needs_more_ranks(self) -> bool:
        """Whether the job may have more ranks than have written this save."""
        if not self.earlier:
            return self._has_lost_rank
        earlier = {file.writer for file in self.earlier[-1].files.values()}
        staying = earlier & {writer.id for writer in self._ranks}
        return staying == earlier or not staying <= self._savers

    @functools.cached_property
    def _has_lost_rank(self) -> bool:
        """Whether a rank has died before its first file. The save of another job does not show that."""
        since_ns, until_ns = self.save.began_ns - DUE_NS, self.save.ended_ns + DUE_NS
        if self.save.began_ns < self.facts.node_lost_ns < until_ns + NOTICED_NS:
            return True
        since_ns = max(since_ns, *(writer.born_ns for writer in self.job.writers))
        for other in self.job.neighbours:
            has_resumed = not self.usual.keys().isdisjoint(map(role_in_job, other.loaded))
            has_saved = any(write.kind is Kind.FILE for write in other.writes)
            if (
                has_resumed
                and not has_saved
                and other.has_died
                and since_ns < other.ended_ns < until_ns
            ):
                return True
        return False

    # missing files

    @functools.cached_property
    def missing(self) -> list[str]:
        """One file of the precedent for each usual role of which the save has less, the weights first."""
        ranks = None if self._needs_more_ranks else len(self._savers)
        earlier = [shape_of(_by_role(precedent.sizes)) for precedent in self.precedents]
        keys = []
        has_idle_rank = not self.earlier and self._has_lost_rank and len(self._savers) > 1
        shape = shape_of(self.present)
        for role in missing_roles(
            shape, earlier, ranks=ranks, has_idle_rank=has_idle_rank and not self._has_last_file
        ):
            key = max(self.usual[role].keys() - self.sizes.keys() or self.usual[role])
            has_all_ranks = role in self.present and ranks is not None and self._has_last_file
            if self._is_by_product(key) or has_all_ranks:
                continue
            if role in self.present or self._is_usual(key):
                keys.append(key)
        return sorted(keys, key=lambda key: not self.is_large(key))

    @functools.cached_property
    def unindexed_lacks(self) -> list[str]:
        """Like `missing`, whoever has written the precedents. The .metadata of DCP shows that no shard is missing."""
        earlier = [shape_of(_by_role(precedent.sizes)) for precedent in self.precedents]
        keys = []
        for role in missing_roles(shape_of(self.present), earlier):
            key = max(self.usual[role])
            if not (
                self._is_by_product(key) or any(map(self._is_indexed, self.present.get(role, ())))
            ):
                keys.append(key)
        return keys

    def _is_by_product(self, key: str) -> bool:
        return self.job.is_best(key) or self.is_output(key)

    @property
    def _has_last_file(self) -> bool:
        """Whether the save ends as its precedent does, with info.json after the files of all ranks."""
        role = role_in_job(self.last_file)
        is_single = len(self.usual.get(role, ())) == 1 and not self.is_large(self.last_file)
        return is_single and role_in_job(Precedent.of(self.save).last) == role

    def lacks(self, key: str) -> bool:
        """Returns whether files like one of the precedent are missing."""
        return role_in_job(key) in map(role_in_job, self.missing)

    def can_replace(self, other: ComparedSave) -> bool:
        """Returns whether this save has all files that an unfinished one before it should have had."""
        return not missing_roles(shape_of(self.present), [shape_of(other.usual)])

    def is_large(self, key: str) -> bool:
        role = role_in_job(key)
        if role in self.save.large_roles:
            return True
        is_loaded = not self.earlier and role not in self.present
        return is_loaded and kind_of(key, self.usual[role][key], in_save=True) is WEIGHTS

    def _is_usual(self, key: str) -> bool:
        """Returns whether each save of this job has a file like one of its precedents."""
        role = role_in_job(key)
        if not self.earlier:
            # A lone process needs no weights that it has not loaded, as `cp model.pt` does not.
            is_lone = len(self.job.writers) == 1 and self.first_end.status != NODE_LOST
            return role in self._loaded_roles or not (is_lone and self.is_large(key))
        if all(self._is_passed(role, save) for save in self.earlier):
            # epoch_5.ckpt would have come before last.ckpt, so the job has skipped it.
            return False
        saves = self.job.saves
        between = saves[saves.index(self.earlier[-1]) + 1 : saves.index(self.save)]
        if any(
            file.role == role for save in between for file in save.files.values() if "#" in role
        ):
            # step_4/ has followed epoch_3/ by chance: step_5/ came alone.
            return False
        if len(self.earlier) == 1 and self.save.large and self.facts.group_of(key):
            # epoch_0.pt beside last.pt may come only in every tenth save.
            return bool(self.checkpoints_of(self.save.files))
        # The job has gone on without min_loss.pt before.
        has_role = [any(file.role == role for file in save.files.values()) for save in self._alike]
        return all(has_role[has_role.index(True) :])

    def _is_passed(self, role: str, precedent: Burst) -> bool:
        """Returns whether the writer of a role went on to weights that it has written in this save too."""
        last = [file for file in precedent.files.values() if file.role == role][-1]
        written = {(file.writer, file.role) for file in self.save.large}
        earlier = {file.role for file in precedent.large if file.began_ns < last.ended_ns}
        return any((last.writer, other) in written for other in precedent.kind - earlier - {role})

    def next_name(self, key: str) -> str:
        """Names, for a message, a file that this save lacks. *key*: a file of its kind in the precedent."""
        role = role_in_job(key)
        present, usual = self.present.get(role, {}), self.usual.get(role, {})
        # Another job may have had other ranks, and rank_3.pt may be nobody's file now.
        has_other_ranks = not self.earlier and len(usual) > 1
        if not present:
            return self._renamed(min(usual) if has_other_ranks else key)
        names = [name for one in (key, *usual) if (name := self._renamed(one)) not in present]
        if has_other_ranks or len(present) > len(usual) or not names:
            return f"further files like {max(present)}"
        return names[0]

    def _renamed(self, key: str) -> str:
        """Returns the name that a file of the precedent would have in this save."""
        old = self.facts.group_of(key)
        made = (write for write in self.save.writes if write.kind is Kind.DIRECTORY)
        for file in (*self.save.large, *made):
            new = self.facts.group_of(file.key)
            if old and new and new.series == old.series and old.label in key:
                return key.replace(old.label, new.label)
        return f"a file like {key}" if _NUMBER.search(key) else key


def is_named_like_output(key: str) -> bool:
    """Returns True for checkpoints/out_5.bin, but not for step_5/shard_0.bin or last/shard_0.bin."""
    directory, name = posixpath.split(key)
    is_of_run = not (_NUMBER.search(posixpath.basename(directory)) or is_tracker(directory))
    return is_named_like_data(name if is_of_run else key)


def _sizes_of(save: Burst) -> dict[str, int]:
    return {key: file.size for key, file in save.files.items()}


def _by_role(sizes: Sizes) -> dict[str, dict[str, int]]:
    roles: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for key, size in sizes.items():
        roles[role_in_job(key)][key] = size
    return dict(roles)
