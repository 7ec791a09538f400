"""The final check of each recovery: the files must look as if the whole job had died a little earlier. Pure.

The rules that make a plan guess where saves begin. This check trusts none of their choices: it compares the files that
the plan would leave with the record of the job's changes. It only refuses, and the directory then is as without ckptfs.

Invariants:
- The undone changes are the job's last ones. Only by-products stay wherever they came: best files, the results of a
  validation, logs, and a report of the crash.
- No finished save or export is among them.
- A deleted file returns only if its deletion has made room for the broken save.
"""

import posixpath
import re
from collections import Counter
from collections.abc import Callable, Container, Mapping

from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.checkpoints.learning import without_part
from fs.checkpoints.names import is_staged
from fs.checkpoints.records import SavedFile
from fs.checkpoints.save import Evidence
from fs.checkpoints.vocabulary import is_named_like_marker, is_tracker
from fs.writers.writes import SECOND_NS, Kind, Write, role_in_job
from replicator.saves.recovery_rules.comparison import DUE_NS, is_named_like_output
from replicator.saves.recovery_rules.jobs import WritingJob
from replicator.saves.recovery_rules.moments import Moment, NoMoment
from replicator.saves.recovery_rules.partners import are_parts

LEAD_SHARE = 0.1  # of a pause: a deletion that makes room for a save comes this shortly before it
_NUMBER = re.compile(r"\d+")
Files = Mapping[str, SavedFile]  # by key


class Ahead(NoMoment):
    """Another process may belong to the job, and its finished file *key* would be of a later step."""

    def __init__(self, key: str) -> None:
        super().__init__(f"another process has written {key} in step with it, and has ended too")
        self.key = key


class FinalCheck:
    """Examines a plan that turns the files *now* into those *after*. *outputs*: keys that are in no save.

    A change is *undone* if the files show it now, and no longer afterwards.
    """

    def __init__(
        self,
        moment: Moment,
        now: Files,
        after: Files,
        outputs: Container[str],
        is_lost: Callable[[SavedFile], bool],
    ) -> None:
        self._moment, self._decision, self._job = moment, moment.decision, moment.decision.job
        self._now, self._after, self._is_lost = now, after, is_lost
        self._group_of = moment.group_of
        self._changes = [one for one in moment.changes if one.key not in outputs]
        self._writes = [one for writer in self._job.writers for one in writer.writes]
        self._files = [one for one in self._changes if one.kind in (Kind.FILE, Kind.LINK)]
        self._undone = [one for one in self._find_undone() if not moment.is_by_product(one)]

    def check(self) -> None:
        """Raises NoMoment."""
        self._check_deletions()
        if self._undone:  # a torn best.pt returns alone, whatever has followed it
            self._check_existence()
            self._check_finished()
            self._check_beginning()
            self._check_partners()

    def _find_undone(self) -> list[Write]:
        """Follows each name that the plan changes backwards, to the change that has made its remaining version."""
        now, after = self._now, self._after
        keys = {key for key in {*now, *after} if now.get(key) != after.get(key)}
        undone = []
        for write in reversed(self._changes):
            if write.key not in keys:
                continue
            if (old := after.get(write.key)) is None:
                is_reached = write.kind is Kind.DELETE
            else:
                is_whole = write.kind is not Kind.DELETE and not write.is_open
                is_reached = write.began_ns < old.mtime_ns or (is_whole and write.has_made(old))
            if not is_reached:
                undone.append(write)
            if is_reached or (old is None and write.replaced_ns is None):
                keys.remove(write.key)
        return sorted(undone, key=lambda write: write.began_ns)

    def _is_intact(self, write: Write, files: Files) -> bool:
        """Returns whether some files have the whole result of a change."""
        file = files.get(write.key)
        is_broken = write.is_open or (file is not None and self._is_lost(file))
        return file is not None and write.has_made(file) and not is_broken

    def _check_existence(self) -> None:
        """Refuses files that the job has never had at one time."""
        moment, undone = self._moment, set(self._undone)
        counts = Counter(one.role for one in self._files)
        for write in moment.since(self._undone[0].began_ns, self._undone):
            kind = kind_of(write.key, write.size)
            # A torn file is an error, as without ckptfs. But a job may choose its step by the name state_5.json.
            is_new = write.replaced_ns is None and write.key in self._after and not write.is_data
            is_step = is_new and moment.is_state(write) and bool(_NUMBER.search(write.key))
            if (
                write in undone
                or kind is LOG
                or not (is_step or self._is_intact(write, self._after))
            ):
                continue
            if write.replaced_ns is not None and is_tracker(write.key) and not write.is_data:
                continue  # the keeper gives `latest` a new text
            # `done` may tell the next job that the lost file is final. Nothing can depend on a torn one.
            is_end = self._decision.is_loss and (not write.size or is_named_like_marker(write.key))
            # crash.txt follows all else, and table_5.json is one of the job's results.
            is_single = write.replaced_ns is None and counts[write.role] == 1
            is_report = is_single and write.began_ns > self._undone[-1].began_ns
            is_part = kind is WEIGHTS or moment.is_state(write) or self._group_of(write.key)
            if is_end or is_part or not is_report:
                raise NoMoment(f"the job has finished {write.key} since")
        # The job has deleted buffer_1.pt after a whole buffer_2.pt, or step_1.pt for a torn epoch_1.pt.
        leaving = {one.role for one in self._undone if self._is_intact(one, self._now)}
        gone = set(self._decision.save.large_roles).difference(map(role_in_job, self._after))
        for write in self._changes:
            is_for_undone = write.role in leaving and write.began_ns > self._undone[0].began_ns
            is_gone = write.kind is Kind.DELETE and write.role in gone
            if is_gone and (is_for_undone or self._decision.is_new_name):
                raise NoMoment(f"it has deleted {write.key}, which cannot return")

    def _check_finished(self) -> None:
        """Refuses to undo a save that is whole, or an export."""
        decision, job, undone = self._decision, self._job, set(self._undone)
        ends = {role_in_job(key) for save in job.saves for key in save.ends}
        broken = set(decision.writes)
        for save in (save for save in job.saves if broken.isdisjoint(save.large)):
            is_whole = not (ends and ends.isdisjoint(map(role_in_job, save.files)))
            is_whole &= all(self._is_intact(one, self._now) for one in save.files.values())
            if is_whole and not undone.isdisjoint(save.large):
                raise NoMoment(f"the job had finished {save.large[0].key} before")
        kept = (one for save in job.saves for one in save.large if one not in undone)
        known = {*(one.role for one in kept), *map(role_in_job, job.loaded)}
        for write in filter(self._moment.is_weights, self._undone):
            is_export = not (write.role in known or self._group_of(write.key))
            if is_export and role_in_job(decision.key) in known and not write.is_open:
                raise NoMoment(f"the job has finished {write.key} since")
        if decision.save.is_committed is None and not decision.is_loss:
            # Uneven pauses can put the border between two undeclared saves anywhere.
            if change := self._repeated_end() or self._rewritten_part():
                raise NoMoment(f"{change.key} shows that a complete save would be undone too")
            if change := self._staying_part():
                raise NoMoment(f"{change.key} may belong to that save, and would stay")

    def _repeated_end(self) -> Write | None:
        """Returns an undone file that has ended a save, since its process has then begun to save again.

        That is `latest` in "b/model.pt, latest, half of a/model.pt", or the file that has ended the save before too.
        """
        moment, decision, undone = self._moment, self._decision, set(self._decision.writes)
        files = [one for one in self._files if not moment.is_by_product(one)]
        earlier = (save for save in self._job.saves if undone.isdisjoint(save.writes))
        kept = {one for save in earlier for one in save.writes}
        ends = {one.writer: one.key for one in files if one in kept}
        last = undone.union(*(save.writes for save in self._job.saves)) - kept
        # Under its temporary name, half of a/model.pt is in no save.
        last.update(one for one in self._writes if one.is_data and is_staged(one.key))
        for end in (one for one in files if one in undone and not one.is_open):
            is_usual = end.key == ends.get(end.writer) and end.key != decision.key
            if not (is_usual or (is_tracker(end.key) and not end.is_data)):
                continue
            own = [
                one for one in last if one.writer == end.writer and not moment.is_by_product(one)
            ]
            before = [one for one in own if one.began_ns <= end.began_ns and not one.is_open]
            names = {posixpath.basename(one.key) for one in before if one is not end}
            later = (one for one in own if one.began_ns >= end.ended_ns and one is not end)
            if any(map(moment.is_weights, before)) and any(
                (is_usual and one.is_data) or posixpath.basename(one.key) in names for one in later
            ):
                return end
        return None

    def _rewritten_part(self) -> Write | None:
        """Returns a file of step_4/ that the job has written a second time, if new weights of that step would leave."""
        undone, written, steps = set(self._decision.writes), set[str](), set[str]()
        for write in (one for one in self._files if not self._moment.is_by_product(one)):
            step = "".join(_NUMBER.findall(write.key)[:1])
            if write.key in written and step in steps:
                return write
            written.add(write.key)
            is_new = (
                write.replaced_ns is None and not write.is_open and write.key != self._decision.key
            )
            if step and is_new and write in undone and self._moment.is_weights(write):
                steps.add(step)
        return None

    def _staying_part(self) -> Write | None:
        """Returns an actor.pt that its process overwrites before each critic.pt, if a gap has divided their saves."""
        job, save, undone = self._job, self._decision.save, set(self._decision.writes)
        own = [one for one in save.large if one in undone and not job.is_best(one.key)]
        earlier = [other for other in job.saves if other.large and other.began_ns < save.began_ns]
        if not own or own[0].replaced_ns is None or not earlier or earlier[-1].ending:
            return None
        part, role = earlier[-1].large[0], own[0].role
        if part in undone or part.replaced_ns is None or job.is_best(part.key):
            return None
        if role in earlier[-1].kind or part.writer not in {one.writer for one in own}:
            return None
        firsts_ns, seconds_ns = _starts_ns(job, part.role), _starts_ns(job, role)
        if len(firsts_ns) != len(seconds_ns) or firsts_ns[0] > seconds_ns[0]:
            return None
        # The slots a.pt and b.pt take turns too, but they end alike.
        has_ending = any(other.ending for other in earlier if role in other.kind)
        folders = {posixpath.dirname(f"run/{one.key}") for one in (part, *own)}
        is_in_parts = len(folders) > 1 and len(set(map(without_part, folders))) == 1
        return part if has_ending or is_in_parts or are_parts([part, *own]) else None

    def _check_beginning(self) -> None:
        """Refuses to undo only deletions or whole small files, unless the save before has begun like that."""
        decision, first = self._decision, self._undone[0]
        later = (one for one in self._writes if one.began_ns >= first.began_ns)
        if decision.evidence is Evidence.CERTAIN or any(map(self._shows_save, later)):
            return
        if any(one.kind is not Kind.DELETE for one in self._undone):
            if self._lead_share(first) >= 1:
                raise NoMoment(f"{first.key} may have ended the save before")
            return
        # Only half of a deletion is undone: the job may have meant to end with a whole one.
        deleted = {one.key for one in self._undone}
        saves = ({one.key for one in save.large if _is_loaded(one)} for save in self._job.saves)
        hit = [keys for keys in (self._job.resumed_from, *saves) if keys & deleted]
        if (hit and hit[-1] <= deleted) or self._lead_share(first) >= LEAD_SHARE:
            raise NoMoment(f"{first.key} was deleted, and no save has followed")

    def _shows_save(self, write: Write) -> bool:
        """Returns whether a change is the beginning of a save: step_5/, model.tmp or weights."""
        if write.kind is not Kind.FILE:
            return write.kind is not Kind.DELETE
        is_named = bool(self._group_of(write.key)) or is_staged(write.key)
        return is_named or (write in self._undone and (write.is_data or write.is_open))

    def _lead_share(self, change: Write) -> float:
        """Returns the time from the last such change to its save, as a share of the pause before this one."""
        moment, is_deletion = self._moment, change.kind is Kind.DELETE
        before = [one for one in self._changes if one.began_ns < change.began_ns]
        weights = list(filter(moment.is_weights, before))

        def is_alike(write: Write) -> bool:
            # A job that deletes step_3/ first also deletes epoch_4/ first.
            is_numbered = is_deletion and self._group_of(write.key) and self._group_of(change.key)
            is_same = write.kind is change.kind and (write.role == change.role or is_numbered)
            return bool(is_same and weights) and write.began_ns < weights[-1].began_ns

        last_ns = max((one.began_ns for one in before if is_alike(one)), default=0)
        if not last_ns:  # the record does not reach back that far
            return 0 if self._decision.deletes_first or not (weights or is_deletion) else 1
        added = (one for one in before if one.kind is not Kind.DELETE and one.began_ns > last_ns)
        roles = {one.role for one in self._changes if one.kind is Kind.DELETE}
        starts = (one for one in added if self._group_of(one.key) or one.role in roles)
        start = next(starts, None) if is_deletion else None
        start = start or next(one for one in weights if one.began_ns > last_ns)
        return (start.began_ns - last_ns) / max(1, change.began_ns - weights[-1].ended_ns)

    def _check_partners(self) -> None:
        """Refuses to leave the files of a possible partner ahead (recovery_rules.partners)."""

        def has_broken_weights(writes: list[Write]) -> bool:
            weights = (one for one in writes if one.is_data and one.key in self._now)
            return any(one.is_open or self._is_lost(self._now[one.key]) for one in weights)

        after, undone = self._after, self._undone
        for ended_ns, writes in self._decision.unproven:
            # If both have broken weights, each recovery undoes its own, or leaves an error.
            if ended_ns < undone[0].began_ns or all(map(has_broken_weights, (writes, undone))):
                continue
            for write in (one for one in writes if one.kind is Kind.FILE and one.key in after):
                if write.has_made(after[write.key]):
                    raise Ahead(write.key)

    def _check_deletions(self) -> None:
        """Refuses to go back behind a deletion of weights that the job may have meant."""
        moment, job = self._moment, self._job
        returning = (file for key, file in self._after.items() if file != self._now.get(key))
        own = (one for one in returning if moment.is_alone or not job.is_best(one.key))
        back_ns = {name: one.mtime_ns for one in own if one.is_data for name in (one.key, one.ino)}
        # Nor may step_1/ take the place of a step_2/ that the job has written since, and has deleted.
        since_ns = min(one.began_ns for one in (*moment.undone, *self._undone))
        later = (one for one in self._files if one.began_ns >= since_ns)
        closed = (one for one in later if moment.is_weights(one) and not one.is_open)
        broken = set(self._decision.writes)
        newest = {(one.role, one in broken): one for one in closed}
        back_ns |= {one.ino: one.ended_ns for one in newest.values()}
        writes = [*self._writes, *(one for other in job.neighbours for one in other.writes)]
        for write in (one for one in writes if one.kind is Kind.DELETE):
            key, saved_ns = write.key, back_ns.get(write.ino) or back_ns.get(write.key, 0)
            if 0 < saved_ns <= write.began_ns and not self._has_made_room(write, saved_ns, writes):
                raise NoMoment(f"{key} was deleted before that save, and may be meant to stay away")

    def _has_made_room(self, deletion: Write, saved_ns: int, writes: list[Write]) -> bool:
        """Returns whether weights of a time were deleted for the broken save. *writes*: also those of neighbours."""
        moment, job = self._moment, self._job
        added = [one for one in self._decision.writes if one.kind in (Kind.FILE, Kind.DIRECTORY)]
        added = [one for one in added if one.began_ns > saved_ns or one.is_open]
        # A state.json before the deletion does not show that the next save had begun.
        added = [
            one
            for one in added
            if one.is_data or one.kind is Kind.DIRECTORY or one.began_ns > deletion.began_ns
        ]
        later = (one for one in writes if one.is_data and one.began_ns > deletion.began_ns)
        own = (one for one in (*added, *later) if moment.is_alone or not moment.is_by_product(one))
        times_ns = [one.began_ns for one in own]
        if not (times_ns or deletion.key in self._after):
            return False  # half of a deletion is undone only by the return of these weights
        gap_ns = min(times_ns, default=job.first_end.ended_ns) - deletion.began_ns
        if gap_ns <= 0:
            return True  # the job has rotated it after its successor
        age_ns, old = deletion.began_ns - saved_ns, self._group_of(deletion.key)
        new = [one for write in added if (one := self._group_of(write.key))]
        steps = [one.numbers for one in new if old and one.series == old.series]
        if old and steps:
            # A sweep deletes step_900.pt of one trial, and the next begins with step_100.pt.
            is_successor = max(steps) > old.numbers
        elif self._decision.deletes_first or self._lead_share(deletion) < LEAD_SHARE:
            # The next fold trains for a while before it writes the same name.
            is_successor = gap_ns < max(DUE_NS, age_ns * LEAD_SHARE * bool(times_ns))
        else:
            is_soon = bool(times_ns) and gap_ns < min(DUE_NS, age_ns / 3)
            is_successor = is_soon and _is_own(job, deletion, added)
        is_successor = is_successor and not self._has_finished(saved_ns, deletion)
        return is_successor and gap_ns <= max(age_ns, SECOND_NS)

    def _has_finished(self, saved_ns: int, deletion: Write) -> bool:
        """Returns whether the job has written a result for a deleted save: final.pt before, or fold_1.pt next."""
        files = (one for one in self._changes if one.kind is Kind.FILE and one.is_data)
        weights = [one for one in files if not one.is_by_product]
        counts = Counter(one.role for one in weights)
        deleted = {one.role for one in self._changes if one.kind is Kind.DELETE}
        following = [one for one in weights if one.began_ns > deletion.began_ns][:1]
        before = (one for one in weights if saved_ns + DUE_NS < one.began_ns < deletion.began_ns)
        return any(
            not (self._group_of(one.key) or self._moment.is_state(one) or one.role in deleted)
            for one in (*(one for one in before if counts[one.role] == 1), *following)
            if one.replaced_ns is None
        )


def _is_loaded(weights: Write) -> bool:
    return not (weights.is_by_product or is_named_like_output(weights.key))


def _is_own(job: WritingJob, deletion: Write, added: list[Write]) -> bool:
    """Returns whether the saving process has deleted a file of its own, which it does not usually overwrite."""
    writes = (write for writer in job.writers for write in writer.writes)
    earlier = [one for one in writes if one.began_ns < deletion.began_ns]
    if any(one.key == deletion.key and one.replaced_ns is not None for one in earlier):
        return False
    roles = {*map(role_in_job, job.loaded), *(one.role for one in earlier)}
    return deletion.role in roles and (not added or deletion.writer in {w.writer for w in added})


def _starts_ns(job: WritingJob, role: str) -> list[int]:
    """Returns when each save has begun its weights of a role."""
    alike = ([one for one in save.large if one.role == role] for save in job.saves)
    return sorted(min(one.began_ns for one in weights) for weights in alike if weights)
