"""Finds rules that apply to no checkpoint, and saves that are damaged or do not count as complete."""

import shlex

from fs.checkpoints.aside import original_key
from fs.checkpoints.names import has_temporary, is_best
from fs.checkpoints.records import SavedFile, too_many_files
from fs.metadata.paths import directory_of, paths_above
from fs.policy.rules import PersistMode, RetainMode, is_commit
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.damaged_saves import damaged_saves
from replicator.saves.site import Names

MAX_DIRECTORIES = 100
MAX_WARNINGS = 5
INCOMPLETE_SAVES = 3
QUIET_NS = 10 * 10**9
UNCOMMITTED_NS = 15 * 10**9


class Advice:
    """Watches the series of *book*, and the files that belong to no numbered one."""

    def __init__(self, book: SeriesBook, names: Names) -> None:
        self._book = book
        self._names = names
        self._plain: dict[str, str] = {}  # one such file for each directory, the newest last
        self._commits: set[str] = set()  # the values of `commit` that some file has matched

    def note_commit(self, key: str) -> None:
        """Notes a file that may end a save."""
        names = (numbered.rule.commit for numbered in self._book.grouping.policy.rules)
        self._commits.update(name for name in names if name and is_commit(name, key))

    def note(self, file: SavedFile) -> None:
        """Notes a file that has changed."""
        place = self._book.locate(file.key)
        if place is not None and place.group is None and self._settings(file.key):
            self._plain.pop(place.home, None)
            self._plain[place.home] = file.key
            if len(self._plain) > MAX_DIRECTORIES:
                del self._plain[next(iter(self._plain))]

    def _settings(self, key: str) -> list[str]:
        """Returns the settings for a key that need numbered checkpoints."""
        rule = self._book.grouping.policy.rule_for(key)
        has_fixed_names = directory_of(key) + "*" in self._book.series
        is_timed = rule.persist.mode is PersistMode.INTERVAL and has_fixed_names
        used = {
            "persist": rule.by_group and not is_timed,
            "retain": rule.retain.mode is not RetainMode.MIRROR,
        }
        return [name for name, is_used in used.items() if is_used]

    def warnings(self) -> list[tuple[str, str]]:
        """Returns warnings, each with the directory that it is about."""
        found, series = [], self._book.series.values()
        homes = {home for each in series if not each.record.is_fixed for home in each.record.homes}
        for directory, key in reversed(self._plain.items()):
            is_in_run = any(
                home.startswith(directory) or (home and directory.startswith(home))
                for home in homes
            )
            if not is_in_run and self._names.find(key) and (settings := self._settings(key)):
                number = self._book.grouping.policy.rule_for(key).number
                text = (
                    f"rule {number} has `{'` and `'.join(settings)}`, but no numbered checkpoint is recognised here, "
                    "so every file is uploaded, and no overwritten version is retained; name the "
                    "checkpoints with `group`"
                )
                found.append((directory, text))
        for each in series:
            refused = [save for save in each.history.since_complete() if not save.is_complete]
            if each.has_too_many_files():
                found.insert(0, (each.record.homes[0], too_many_files()))
            elif len(refused) >= INCOMPLETE_SAVES and refused[-2].problem:
                text = (
                    f"the last {len(refused)} saves are not protected, because they seem incomplete"
                )
                found.insert(0, (each.record.homes[0], f"{text}: {refused[-2].problem}"))
            elif text := self._about_unfinished(each):
                found.insert(0, (each.record.homes[0], text))
            if text := self._about_unrotated(each):
                found.append((each.record.homes[0], text))
        uncommitted = {self._unmatched_commit(each): each for each in series}
        for name, each in uncommitted.items():
            if name and name not in self._commits:
                text = (
                    f"no save so far has a file {name}, so --commit (or `commit` in a rule) protects nothing yet; "
                    "unless the first save still runs, name the file that the job writes last in each save"
                )
                found.insert(0, (each.record.homes[0], text))
        damaged = damaged_saves(self._book, self._names)
        return [(save.directory, save.warning()) for save in damaged] + found[:MAX_WARNINGS]

    def _unmatched_commit(self, series: KeptSeries) -> str:
        """Returns the `commit` of a series if its job seems to have finished a save, and no file has that name."""
        saves, policy = series.history.saves, self._book.grouping.policy
        if not saves or all(one.rule.commit in ("", *self._commits) for one in policy.rules):
            return ""
        weights = [file for save in saves[-2:] for file in save.data() if not is_best(file.key)]
        name = policy.commit_for(file.key for file in weights)
        if not name or name in self._commits:
            return ""
        # an earlier keeper may have seen the file
        homes = {path for file in weights for path in paths_above(directory_of(file.key))}
        beside = filter(None, (self._names.find(f"{home}/{name}".lstrip("/")) for home in homes))
        for file in (*series.record.files(), *beside):
            self.note_commit(file.key)
        if not (authors := self._book.writers.authors(weights)):
            return ""  # these files were found in the store
        is_quiet = self._names.now_ns() - series.history.changed_ns > UNCOMMITTED_NS
        # step_4/meta.json can come after step_5/ has begun
        has_gone_on = len(saves) > 2 and bool(self._book.writers.authors(saves[-3].data()))
        has_ended = all(writer.has_ended_well for writer in authors)
        is_over = has_gone_on or has_ended or (is_quiet and not saves[-1].listing.writing)
        return name if is_over else ""

    def _about_unrotated(self, series: KeptSeries) -> str:
        """Describes a learned series in which `persist` skips nothing."""
        grouping = self._book.grouping
        key = next((key for save in series.history.current.values() for key in save.written), "")
        if series.record.is_fixed or not key:
            return ""
        rule = grouping.policy.rule_for(original_key(key))
        if grouping.place(key)[0].persist == rule.persist:
            return ""
        return (
            f"rule {rule.number} has `persist`, but the names of these checkpoints are only learned and their job "
            "deletes none, so every file is uploaded; name the checkpoints with `group`"
        )

    def _about_unfinished(self, series: KeptSeries) -> str:
        """Describes a save that looks interrupted, without the proof that a recovery needs."""
        history = series.history
        save = next(reversed(history.doubted()), None)
        quiet_ns = self._names.now_ns() - history.changed_ns
        if (
            save is None
            or save.is_complete
            or save.checkpoint
            or quiet_ns < max(QUIET_NS, history.habit.length_ns)
        ):
            return ""
        if save.last_ns <= series.record.accepted_ns and not save.flaw:
            return ""
        missing, before = history.missing_names(save), history.predecessor_of(save)
        why = save.flaw or (f"it has not written {missing[0]}" if missing else "")
        if not why or before is None or before.checkpoint is None:
            return ""
        is_new_run = save.listing.has_replaced(before.checkpoint.directories)
        if is_new_run and not history.habit.deletes_first:
            return ""
        largest = before.checkpoint.largest()
        key, now = largest.key, self._names.find(largest.key)
        if has_temporary(key) and (now is None or now.ino != largest.ino):
            return ""  # the job only prepares its saves here
        place = self._book.locate(key)
        path = place.group.entry if place is not None and place.group is not None else key
        return (
            f"the newest save seems unfinished ({why}); if its job cannot resume from it, "
            f"run `ckptfs rollback {shlex.quote(path)}` at the top of the mount"
        )
