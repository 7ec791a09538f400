"""Follows the saves of one series over time, and decides which are complete. Pure.

Invariants:
- Writing a data file again begins the next save. Files of two saves are never evidence for each other.
- A save is complete only if no file is open for writing, and it has no flaw. It also needs evidence: its pointer, its
  final marker, or as many and as large files as a predecessor without marker, and the small files of the job's habit.
- Without evidence, only a first save or a shape seen twice running is complete, once it has ended: after a pause, or
  when the next save begins. Any other takes PATIENCE_NS. No pause counts while a writer is silent.
- A verdict on a declared save replaces all such evidence.
- A save to which the judge objects without proof replaces a spotless one only after PATIENCE_NS.
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from fs.checkpoints.completeness import covers, objection, role_of
from fs.checkpoints.flaws import examine_save
from fs.checkpoints.habit import learn_habit, opening_files, small_names
from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.kinds import NOTE_BYTES, Suffix
from fs.checkpoints.lacks import Shape, missing_roles
from fs.checkpoints.records import MAX_FILES, Habit, SavedFile, VersionId, WholeSave, replace
from fs.checkpoints.save import DELETED, SAME_WRITE_NS, Save, SaveListing, SaveVerdict
from fs.checkpoints.vocabulary import is_named_like_marker

PATIENCE_NS = 600 * 10**9
MIN_BREAK_NS = 250 * 10**6
REMOVAL_NS = 5 * 10**9  # rm -r has reached the weights by then
BREAK_RATIO = (
    4  # a pause inside a save that is this many times the pause after it separates two saves
)
REMEMBERED = 4  # saves without names


class Circumstances(NamedTuple):
    """Facts for a judgement. *verdicts*: what the contents of versions show; *unexamined*: versions still to check.

    *finished*: a save of which the record of writers shows that no file will follow.
    *declared*: the verdicts on the saves that a file ends.
    *pruned*: the saves from which a user has removed files.
    *mixed*: why a save still has bytes of its predecessor.
    *ends*: the keys of the removed files that declare the end of a save.
    """

    now_ns: int
    verdicts: Mapping[VersionId, FileVerdict]
    unexamined: Container[VersionId] = ()
    has_silent_writer: bool = False
    accepted_ns: int = 0
    finished: Save | None = None
    declared: Mapping[Save, SaveVerdict] = MappingProxyType({})
    pruned: Container[Save] = ()
    mixed: Mapping[Save, str] = MappingProxyType({})
    ends: Container[str] = ()


class SaveHistory:
    """The saves of a series, the oldest first. *current*: those that have names, by label.

    *changed_ns*: when a save last began, grew, had a writer or lost a file.
    """

    def __init__(self, *, is_fixed: bool, settle_ns: int, pause_ns: int = 0) -> None:
        self.is_fixed = is_fixed
        self.pause_ns = pause_ns
        self.saves: list[Save] = []
        self.current: dict[str, Save] = {}
        self.changed_ns = 0
        self._settle_ns = settle_ns
        self._is_last_deleted = False  # the last complete save lacks a file
        self._seen: dict[str, tuple[SavedFile, int]] = {}  # each closed file, and when it appeared
        self._opened_ns: dict[str, int] = {}

    def adopt(self, checkpoints: Iterable[WholeSave], now_ns: int) -> None:
        """Starts again from checkpoints that are known to be complete."""
        self.saves, self.current, self._seen = [], {}, {}
        for checkpoint in sorted(dict.fromkeys(checkpoints), key=lambda each: each.saved_ns):
            files = {file.key: file for file in checkpoint.files}
            save = self._begin(checkpoint.label, now_ns)
            save.listing = SaveListing(files=files)
            carried = set(checkpoint.carried)
            save.written = {
                key: file
                for key, file in files.items()
                if key not in carried and self._counts(file)
            }
            save.pointers = {file.key: file for file in checkpoint.pointers}
            save.shape, save.is_complete, save.checkpoint = self._shape(save), True, checkpoint
            own = save.written.keys() - save.results()
            save.names = Counter(map(self.name_of, own)) | Counter(checkpoint.habit.names)
            save.habit, save.doubt, save.is_learned = checkpoint.habit, checkpoint.doubt, True
            save.follows_deletion = save.habit.deletes_first or not save.habit.names
            self._seen |= {key: (file, 0) for key, file in files.items()}

    def name_of(self, key: str) -> str:
        """Returns the name under which a file is a part of a habit."""
        return key if self.is_fixed else role_of(key)

    def _counts(self, file: SavedFile) -> bool:
        """Returns whether writing a file is a part of saving. Beside fixed names, a job also writes its status."""
        return file.is_data or not self.is_fixed

    # observing

    def observe(
        self,
        listings: Mapping[str, SaveListing],
        now_ns: int,
        has_gone_before: Callable[[SavedFile, SavedFile], bool] = lambda old, new: False,
    ) -> None:
        """Compares the names that the series has now with those seen before.

        *has_gone_before*: whether a file lost its name before another appeared. Listings are too rare to show that.
        """
        for label in self.current.keys() - listings.keys():
            del self.current[label]
            self.changed_ns = now_ns
        for label, listing in listings.items():
            self._observe_one(label, listing, now_ns)
        live = {key for listing in listings.values() for key in listing.files}
        writing = {writer.key for listing in listings.values() for writer in listing.writing}
        self._seen = {key: seen for key, seen in self._seen.items() if key in live}
        self._opened_ns = {key: ns for key, ns in self._opened_ns.items() if key in writing}
        if not self.is_fixed:
            self.saves.sort(key=lambda save: save.saved_ns)
        past = [save for save in self.saves if self.current.get(save.label) is not save]
        complete = [save for save in past if save.is_complete]
        forgotten = {*past[:-REMEMBERED]} - {*complete[-1:]}
        self.saves = [save for save in self.saves if save not in forgotten]
        last = self.since_complete()[:1]
        self._is_last_deleted = any(not save.written.keys() <= live | writing for save in last)
        self._note_deletions(listings, has_gone_before)
        changes = (
            now_ns if each.listing.writing else each.changed_ns for each in self.current.values()
        )
        self.changed_ns = max([self.changed_ns, *changes])

    def _note_deletions(
        self,
        listings: Mapping[str, SaveListing],
        has_gone_before: Callable[[SavedFile, SavedFile], bool],
    ) -> None:
        """Finds the new saves before which the job has deleted its last checkpoint."""
        saves = self.since_complete()
        if len(saves) < 2:
            return
        inos = {file.ino for listing in listings.values() for file in listing.files.values()}
        for gone in [file for file in saves[0].data() if file.ino not in inos][:1]:
            for save in filter(Save.data, saves[1:]):
                save.follows_deletion |= all(has_gone_before(gone, file) for file in save.data())

    def _begin(self, label: str, now_ns: int) -> Save:
        save = self.current[label] = Save(label, now_ns)
        self.saves.append(save)
        return save

    def _observe_one(self, label: str, listing: SaveListing, now_ns: int) -> None:
        save = self.current.get(label) or self._begin(label, now_ns)
        if outputs := listing.outputs - save.listing.outputs:
            self.forget_files(outputs)
            save = self.current[label]
        for writer in listing.writing:
            self._opened_ns.setdefault(writer.key, writer.since_ns)
            early = save.written.get(writer.key)
            if early is not None and early.mtime_ns >= writer.since_ns:
                del save.written[writer.key]  # its writer had only synced a part of it
                self._seen.pop(writer.key, None)
        writing = {writer.key for writer in listing.writing}
        closed = (file for key, file in listing.files.items() if key not in writing)
        has_grown, listed = False, {file.id for file in save.listing.files.values()}
        for file in sorted(closed, key=lambda file: file.mtime_ns):
            before, seen_ns = self._seen.get(file.key, (None, 0))
            is_same = before is not None and _is_same_contents(before, file)
            self._seen[file.key] = file, seen_ns if is_same else now_ns
            if is_same and file.key in save.written:
                save.written[file.key] = file
            elif not is_same and self._counts(file):
                replaced_ns = listing.replaced_ns.get(file.key, 0)
                if replaced_ns > (before.mtime_ns if before else 0):
                    _add_unseen(save, file, replaced_ns)
                save = self._add(save, file, now_ns - seen_ns, now_ns)
                has_grown = True
            elif not is_same:
                save.rewrites[file.key] += bool(file.size and save.written and not writing)
                save.is_learned = False
                if save.listing.files.get(file.key) != file and file.id in listed:
                    save.renamed_ns[file.key] = now_ns
        if gone := save.listing.files.keys() - listing.files.keys():
            save.shrunk_ns = now_ns
            if save.written.keys() & gone:
                save.changed_ns = now_ns
        evaluations, save.listing = listing.evaluations - save.listing.evaluations, listing
        if evaluations:  # the record of writers can arrive after the names
            save.names, save.shape, save.is_learned = Counter(), self._shape(save), False
        if has_grown:
            self._forget_deleted(save)
        for pointer in listing.pointers:
            is_of_another = any(
                other is not save and other.pointers.get(pointer.key) == pointer
                for other in self.saves
            )
            if not is_of_another:
                # CURRENT.new is no second pointer once it has become CURRENT.
                others = {key: one for key, one in save.pointers.items() if one.ino != pointer.ino}
                save.pointers = others | {pointer.key: pointer}

    def forget_files(self, keys: set[str]) -> None:
        """Removes files from all saves. An output or a learned name is known only after its first versions."""
        listing = self.current[""].listing
        for save in self.saves:
            save.forget(keys)
            save.shape = self._shape(save)
            save.is_complete &= bool(save.written)
        self.saves = [save for save in self.saves if save.written] or self.saves[-1:]
        self.current[""] = self.saves[-1]
        self.current[""].listing = listing

    def removed_small_files(self) -> list[SavedFile]:
        """Returns the small files that the saves with names have lost."""
        removed: list[SavedFile] = []
        for save in self.current.values():
            if save.shrunk_ns:
                files = *save.written.values(), *(save.checkpoint.files if save.checkpoint else ())
                now = save.listing.files
                removed += (one for one in files if not one.is_data and one.key not in now)
        return removed

    def forget_locks(self, keys: set[str]) -> None:
        """Removes files from all saves and their habits, because the job has only held them while it saved."""
        for save in self.saves if keys else ():
            save.forget(keys | set(map(self.name_of, keys)))
            save.shape = self._shape(save)

    def _add(self, save: Save, file: SavedFile, age_ns: int, now_ns: int) -> Save:
        """Adds a written file to its save, and returns that. *age_ns*: since its previous version appeared."""
        began_ns = min(self._opened_ns.pop(file.key, file.mtime_ns), file.mtime_ns)
        before = save.written.get(file.key)
        if before is not None and file.is_data:
            is_rest = before.ino == file.ino and not covers([before.size], [file.size])
            if not (is_rest and age_ns < SAME_WRITE_NS):
                save = self._begin_next(save, began_ns, now_ns)
        save.written[file.key], save.began_ns[file.key] = file, began_ns
        save.changed_ns, save.is_complete, save.is_learned = now_ns, False, False
        save.verdict = SaveVerdict() if save.is_committed else save.verdict
        return save

    def _begin_next(self, save: Save, began_ns: int, now_ns: int) -> Save:
        """Begins the next save under the same names. A restarted job may have written its first files already."""
        following = self._begin(save.label, now_ns)
        following.is_rewrite = True
        pause_ns = max(0, began_ns - save.last_ns)
        break_ns, start_ns = save.longest_break()
        if not save.is_complete and self._is_break(break_ns) and break_ns > BREAK_RATIO * pause_ns:
            for key in [key for key, file in save.written.items() if file.mtime_ns > start_ns]:
                file = following.written[key] = save.written.pop(key)
                following.began_ns[key] = save.began_ns.get(key, file.mtime_ns)
        else:
            self.pause_ns = pause_ns
        save.shape = self._shape(save)
        return following

    def _is_break(self, length_ns: int) -> bool:
        """Returns whether a pause is long enough to lie between two saves."""
        return length_ns >= max(MIN_BREAK_NS, self._near_ns())

    def _near_ns(self) -> int:
        return min(self._settle_ns, self.pause_ns // 2) if self.pause_ns else self._settle_ns

    def _forget_deleted(self, save: Save) -> None:
        save.written = {
            key: each for key, each in save.written.items() if key in save.listing.files
        }
        save.shape = self._shape(save)

    def _shape(self, save: Save) -> list[int]:
        small = {key: file for key, file in save.listing.files.items() if not file.is_data}
        files = save.written if self.is_fixed else small | save.written
        results = save.results()
        return [file.size for key, file in files.items() if key not in results]

    # judging

    def judge(self, facts: Circumstances) -> None:
        """Decides which saves are complete now. It changes no container in place, so it can run in a thread."""
        self._accept_as_first(facts)
        previous = None
        predecessor = next((save for save in self.saves if save.is_complete), None)
        for save in self.saves:
            is_current = self.current.get(save.label) is save
            if is_current:
                self._accept_deletions(save, facts)
            if is_current and save.listing.writing:
                save.flaw = ""
            elif not save.is_complete or (is_current and save.checkpoint is None):
                examine_save(save, self.predecessor_of(save), facts.verdicts)
            save.verdict = facts.declared.get(save, save.verdict)
            if not save.is_complete:
                obstacle = self._obstacle(save, facts, is_current=is_current)
                save.mixture = facts.mixed.get(save, "") if is_current else save.mixture
                save.problem = obstacle or save.flaw or save.mixture
                save.is_complete = not save.problem and self._has_evidence(
                    save, previous, predecessor, facts
                )
            if save.is_complete and not save.is_learned:
                before = self.predecessor_of(save)
                learn_habit(save, before, self._names_of(save, before))
            if save.is_complete and is_current and self._is_ready(save, predecessor, facts):
                self._record(save, facts)
            is_repeated = not self.is_fixed and not is_current and save.label in self.current
            if is_repeated and save.checkpoint is None:
                continue  # the job crashed in it, so it is no model for the next attempt
            previous = save if save.written else previous
            predecessor = save if save.is_complete else predecessor

    def _accept_as_first(self, facts: Circumstances) -> None:
        """Takes the fixed names that a user has waited for as the first save, if there has been no checkpoint.

        If a version was overwritten before it was observed, the saves so far were divided at the wrong file.
        """
        save = self.current.get("") if self.is_fixed else None
        if save is None or save.changed_ns > facts.accepted_ns or len(self.saves) < 2:
            return
        if not save.listing.writing and not any(each.checkpoint for each in self.saves):
            keys = {key for each in self.saves for key in each.written}
            save.written = {key: file for key, file in save.listing.files.items() if key in keys}
            save.shape, save.is_complete = self._shape(save), False
            self.saves, self.pause_ns = [save], 0

    def _has_paused(self, save: Save, facts: Circumstances, length_ns: int) -> bool:
        is_over = facts.now_ns - save.changed_ns >= length_ns and not facts.has_silent_writer
        return is_over or save.changed_ns <= facts.accepted_ns

    def _accept_deletions(self, save: Save, facts: Circumstances) -> None:
        """Takes a checkpoint that has lost some of its files as it is: a user has pruned it."""
        is_pruned = not save.written.keys() <= save.listing.files.keys()
        is_final = save in facts.pruned or self._has_paused(save, facts, PATIENCE_NS)
        if is_pruned and save.listing.files and is_final:
            save.doubt = self.deletion_in(save) or save.doubt
            self._forget_deleted(save)

    def deletion_in(self, save: Save) -> str:
        """Returns a doubt if a save has lost one of its usual files. An export beside fixed names is none."""
        deleted = sorted(save.written.keys() - save.listing.files.keys())
        usual = (
            key for key in deleted if not save.habit.names or self.name_of(key) in save.habit.names
        )
        return next((key + DELETED for key in usual), "")

    def _names_of(self, save: Save, before: Save | None) -> Counter[str]:
        small = small_names(save, before) if self.is_fixed else []
        return Counter([*map(self.name_of, save.written.keys() - save.results()), *small])

    def _obstacle(self, save: Save, facts: Circumstances, *, is_current: bool) -> str:
        """Returns why a save cannot be judged yet, or ""."""
        if not save.written:
            return "it has no files"
        if is_current and save.listing.writing:
            return f"{save.listing.writing[0].key} is open for writing"
        if len(save.listing.files) > MAX_FILES:
            return f"it has more than {MAX_FILES} files"
        if save.verdict.is_of_rank:
            return f"a rank has not finished its file like {save.verdict.key}"
        if save.verdict.is_unfinished:
            return f"it has no new {save.verdict.key}"
        for key, file in save.written.items():
            if file.id in facts.unexamined:
                return f"{key} cannot be read"
        return ""

    def _has_evidence(
        self, save: Save, previous: Save | None, predecessor: Save | None, facts: Circumstances
    ) -> bool:
        """Returns whether a save without a problem has ended."""
        # `latest` names step_20/, like each pointer that has named step_10/.
        usual_pointers = len(predecessor.pointers) if predecessor else 0
        if save.pointers and len(save.pointers) >= usual_pointers:
            return True
        # step_20/.metadata is written, or the record of writers shows that no file will follow.
        if save.is_committed or save.markers() or save is facts.finished:
            return True
        is_followed = save is not self.saves[-1]
        if not is_followed and self._may_be_two_halves(save, facts):
            return False
        # step_20/ has as many and as large files as step_10/, which needed no marker either.
        is_alike = predecessor and not predecessor.markers() and self._covers(save, predecessor)
        if is_alike and not (self.is_fixed and self.missing_names(save)):
            return True
        # step_10/ is the first save, so nothing shows its usual files. step_20/ has begun.
        is_first = predecessor is None
        if is_first and is_followed:
            return True
        # The job has fewer ranks now: step_30/ is like step_20/, and step_40/ has begun.
        is_repeated = previous is not None and _repeats(save, previous)
        if is_repeated and is_followed and not facts.has_silent_writer:
            return True
        # Such a save is the newest one, and has not changed for `settle_s`.
        if (is_first or is_repeated) and self._has_paused(save, facts, self._settle_ns):
            return True
        # step_20/ lacks a usual file, which has not come for ten minutes.
        return facts.now_ns - save.changed_ns >= PATIENCE_NS and not facts.has_silent_writer

    def _may_be_two_halves(self, save: Save, facts: Circumstances) -> bool:
        """Returns whether the newest fixed names may be the end of one save and the beginning of the next."""
        break_ns, _ = save.longest_break()
        # A job died after model.pt. A minute later, the next one has begun with optim.pt.
        has_break = self.is_fixed and self._is_break(break_ns)
        # Or the store has optim.pt of step 4, and model.pt of step 5.
        if not (has_break or self.is_out_of_order(save)):
            return False
        if save.changed_ns - save.last_ns > SAME_WRITE_NS:
            # No keeper has watched it, and its job may be dead.
            return not self._has_paused(save, facts, self._settle_ns)
        # The rest of a second save would follow much sooner than the break has lasted.
        return not self._has_paused(save, facts, min(break_ns // BREAK_RATIO, self._settle_ns))

    def _covers(self, save: Save, predecessor: Save) -> bool:
        """Returns whether a save has as many and as large files. Beside fixed names, exports do not count."""
        usual = set(predecessor.habit.names) if self.is_fixed else set()
        if usual.isdisjoint(predecessor.written):
            return covers(save.shape, predecessor.shape)
        now, before = (
            [file.size for key, file in each.written.items() if key in usual]
            for each in (save, predecessor)
        )
        return covers(now, before)

    def _is_ready(self, save: Save, predecessor: Save | None, facts: Circumstances) -> bool:
        """Returns whether the names show the whole save now, with the pointers that its predecessor had."""
        if save.listing.writing or not save.written.keys() <= save.listing.files.keys():
            return False
        if objection(list(save.listing.files)):
            return False
        is_worse = save.is_doubted and predecessor is not None and predecessor.is_spotless
        if is_worse and save.checkpoint is None and facts.now_ns - save.changed_ns < PATIENCE_NS:
            return False  # `ckptfs latest` refuses it, and accepts the predecessor
        has_pointers = predecessor is None or len(save.pointers) >= len(predecessor.pointers)
        return has_pointers or save.changed_ns <= facts.accepted_ns

    def _record(self, save: Save, facts: Circumstances) -> None:
        files, known = save.listing.files, save.checkpoint
        if self.is_fixed and known is not None:
            # a small file that changes long after the weights may belong to the next save
            until_ns = max(save.last_ns + self._near_ns(), facts.accepted_ns)
            earlier = {file.key: file for file in known.files if not file.is_data}
            named = files.keys() | save.listing.left_out
            earlier = {
                key: each
                for key, each in earlier.items()
                if key in named or self._may_begin_next(save, each, facts)
            }
            opening = _opening_names(known, self.predecessor_of(save))
            ended_ns = max(save.last_ns, facts.accepted_ns)
            files = earlier | {
                key: file
                for key, file in files.items()
                if file.is_data or file.mtime_ns <= (ended_ns if key in opening else until_ns)
            }
        if files:
            save.checkpoint = WholeSave(
                save.label,
                save.saved_ns,
                tuple(file for _, file in sorted(files.items())),
                tuple(file for _, file in sorted(save.pointers.items())),
                tuple(save.listing.directories),
                tuple(sorted(files.keys() - save.written.keys() - save.markers())),
                save.habit,
                save.doubt,
            )

    def _may_begin_next(self, save: Save, removed: SavedFile, facts: Circumstances) -> bool:
        """Returns whether the removal of a small file beside fixed names may be the beginning of the next save.

        That holds for a declared end, and for `done` or state.json if the save before had it too. Not for a flag.
        """
        key = removed.key
        is_usual = key in save.habit.names and (is_named_like_marker(key) or Suffix.TEXT.fits(key))
        is_part = is_usual or key in facts.ends or removed.size > NOTE_BYTES
        length_ns = PATIENCE_NS if is_part or not save.shrunk_ns else REMOVAL_NS
        is_final = save.shrunk_ns <= max(facts.accepted_ns, facts.now_ns - length_ns)
        return not (is_final and self._has_paused(save, facts, length_ns))

    def forget_pointers(self, existing: Container[str]) -> None:
        """Forgets pointers that a user has removed for good."""
        for save in self.saves:
            save.pointers = {key: each for key, each in save.pointers.items() if key in existing}

    # results

    def candidates(self) -> list[WholeSave]:
        """Returns the complete checkpoints whose data files all have their names, the newest first."""
        saves = (save for save in reversed(self.saves) if not save.listing.writing)
        return [save.checkpoint for save in saves if save.checkpoint and self._is_intact(save)]

    def _is_intact(self, save: Save) -> bool:
        if save.checkpoint is None or self.current.get(save.label) is not save:
            return False
        files = filter(self._counts, save.checkpoint.files)
        return all(save.listing.files.get(file.key) == file for file in files)

    def as_usual(self) -> list[Save]:
        """Returns the complete saves that lack no name of the job's habit. Only their additions may be open."""
        return [
            save
            for save in filter(self._is_intact, self.current.values())
            if save.written
            and all(writer.key in save.additions() for writer in save.listing.writing)
            and not self.missing_names(save)
        ]

    def since_complete(self) -> list[Save]:
        """Returns the last complete save, and all after it."""
        complete = [at for at, save in enumerate(self.saves) if save.is_complete]
        return self.saves[complete[-1] if complete else 0 :]

    def predecessor_of(self, save: Save) -> Save | None:
        """Returns the last save before another that is or was complete."""
        earlier = reversed(self.saves[: self.saves.index(save)])
        return next((each for each in earlier if each.is_complete or each.checkpoint), None)

    @property
    def habit(self) -> Habit:
        whole = (each for each in reversed(self.saves) if each.is_complete or each.checkpoint)
        return next((each.habit for each in whole), Habit())

    def is_out_of_order(self, save: Save) -> bool:
        """Returns whether the first fixed name of the save before has now come last, after an unusual pause.

        The store then has optim.pt of step 4 and model.pt of step 5, while its manifest names step 3.
        """
        before = self.predecessor_of(save) if self.is_fixed else None
        if before is None or not before.data():
            return False
        first = save.written.get(min(before.data(), key=lambda file: file.mtime_ns).key)
        break_ns, start_ns = save.longest_break()
        is_unusual = break_ns > max(MIN_BREAK_NS, BREAK_RATIO * (before.last_ns - before.first_ns))
        early = (key for key, file in save.written.items() if file.mtime_ns <= start_ns)
        is_late = first is not None and first.mtime_ns > start_ns
        return is_unusual and is_late and not before.written.keys().isdisjoint(early)

    def missing_names(self, save: Save, *, needs_habit: bool = True) -> list[str]:
        """Returns the names of the job's habit that a save lacks. A save with other data files is no such save.

        One numbered save is a model for the next. With *needs_habit*, one directory of fixed names is not: a user may
        change one file.
        """
        before = self.predecessor_of(save)
        if before is None or save.is_committed:
            return []
        usual = Counter(before.habit.names) or (Counter() if self.is_fixed else before.names)
        if not needs_habit:
            usual |= Counter(self.name_of(file.key) for file in before.data())
        own = [file for file in save.data() if not self.is_fixed or file.key in usual]
        if (save.data() and not own) or any(
            self.name_of(each.key) not in before.names for each in own
        ):
            return []
        shape = self._shape_by_name(save, self._names_of(save, before))
        model = self._shape_by_name(before, usual)
        return sorted(missing_roles(shape, [model], ranks=1 if save.is_complete else None))

    def usual_files(self, save: Save) -> list[SavedFile]:
        """Returns the files of a save, and the small ones of the job's habit beside fixed names."""
        before = self.predecessor_of(save)
        names = {*before.habit.names, *before.names} if before else set()
        files = save.listing.files if self.current.get(save.label) is save else save.written
        return [file for key, file in files.items() if self.name_of(key) in names]

    def stale_names(self, accepted_ns: int) -> list[str]:
        """Returns the usual fixed names that the last save has not replaced, unless a user has waited for it."""
        save = self.current.get("") if self.is_fixed else None
        if save is None or save.is_complete or save.last_ns <= accepted_ns:
            return []
        return [key for key in self.missing_names(save) if key in save.listing.files]

    def _shape_by_name(self, save: Save, names: Counter[str]) -> Shape:
        """Returns the sizes of the files with some names. Only those of weights are known."""
        sizes: dict[str, list[int]] = {}
        for file in save.data():
            sizes.setdefault(self.name_of(file.key), []).append(file.size)
        return {name: sizes.get(name) or [0] * count for name, count in names.items()}

    def doubted(self) -> list[Save]:
        """Returns the saves that a death could prove broken, and the last complete one if it has lost files."""
        saves = self.since_complete()
        if not saves or not saves[0].is_complete:
            return []
        unfinished = [save for save in saves[1:] if self.current.get(save.label) is save]
        return unfinished or (saves[:1] if self._is_last_deleted else [])


def _opening_names(checkpoint: WholeSave, before: Save | None) -> set[str]:
    """Returns the small files with which saves begin. Their next versions belong to the next save, however soon."""
    files = opening_files(checkpoint)
    if before is None or not files:
        return {file.key for file in files}
    # Without a pause between two saves, the last file of one looks like the first of the next.
    earlier = before.checkpoint.files if before.checkpoint else ()
    usual = {file.key for file in earlier if file.mtime_ns < before.last_ns}
    return usual & {file.key for file in files if file.mtime_ns > before.last_ns + MIN_BREAK_NS}


def _add_unseen(save: Save, file: SavedFile, replaced_ns: int) -> None:
    """Adds the version that *file* has replaced between two listings, if that is nearer in time to a save.

    Otherwise a busy keeper would take optim.pt of step 4 and model.pt of step 5 for one save.
    """
    if not save.written or file.key in save.written:
        return
    if file.mtime_ns - save.last_ns > max(MIN_BREAK_NS, save.first_ns - replaced_ns):
        save.written[file.key] = replace(file, version=0, mtime_ns=replaced_ns)


def _repeats(save: Save, previous: Save) -> bool:
    """Returns whether a shape is seen twice running. To exceed the remains of a crash is not enough."""
    is_alike = len(save.shape) == len(previous.shape) and covers(save.shape, previous.shape)
    return is_alike and not previous.problem


def _is_same_contents(before: SavedFile, now: SavedFile) -> bool:
    """Returns whether a file was not written: closing it can give the same bytes a new version."""
    is_untouched = (before.size, before.mtime_ns) == (now.size, now.mtime_ns)
    return before.ino == now.ino and (before.version == now.version or is_untouched)
