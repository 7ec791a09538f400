"""Says why ckptfs cannot vouch for a save although nothing shows that it is broken. `status` and `ls` then claim less.

Invariants:
- A doubt delays no upload, and moves no file.
- A checkpoint keeps its doubt in its record and its manifest. So a manifest proves only what a keeper has seen.
"""

import itertools
import posixpath
from collections.abc import Iterable

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_best, without_ranks
from fs.checkpoints.records import SavedFile, WholeSave, replace
from fs.checkpoints.save import DELETED, UNSEEN, Save
from fs.checkpoints.saves import REMEMBERED
from fs.checkpoints.vocabulary import is_named_like_marker
from fs.metadata.paths import directory_of
from fs.storage.manifests import Manifest
from fs.writers.bursts import under_final_names
from fs.writers.writes import Kind, Writer, role_in_job
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.deaths import Deaths
from replicator.saves.evidence.late_parts import other_parts
from replicator.saves.site import Names, StoreSide

MAX_BESIDE = SAMPLES = 64
MAX_IN_STEP = 8
UNFINISHED = "its job may still add files"
INTERRUPTED = "its writer has died, and nothing shows that it had finished"
HALF_UPLOADED = (
    "it was uploaded in the middle of a save, and the job's other weights may be of another step"
)


class Proofs:
    """Keeps the doubts of the saves in *book*."""

    def __init__(
        self, book: SeriesBook, names: Names, store: StoreSide | None, deaths: Deaths
    ) -> None:
        self._book = book
        self._names = names
        self._store = store
        self._deaths = deaths

    def review(self, series: KeptSeries) -> None:
        """Renews the doubts of a series that was just judged. Only its state.json can give a checkpoint a new one."""
        for save in series.history.current.values():
            if save.written and (save.doubt or save.checkpoint is None or not save.is_complete):
                save.doubt = self._doubt_about(series, save)
            elif save.written:
                save.doubt = self._doubt_about_state(save)
            if save.is_complete and save.checkpoint and save.checkpoint.doubt != save.doubt:
                save.checkpoint = replace(save.checkpoint, doubt=save.doubt)

    def _doubt_about(self, series: KeptSeries, save: Save) -> str:
        files = save.data() or list(save.written.values())
        # An evaluator may add a file to a copy. A new fixed name may lie beside old ones.
        telling = files[:: 1 + len(files) // SAMPLES]
        telling = telling if save.label else [max(files, key=lambda file: file.mtime_ns)]
        if save.doubt == UNSEEN and 2 * sum(map(self._was_seen, telling)) <= len(telling):
            # Another program has copied step_5/ into the store, and may have stopped early.
            return UNSEEN
        if not save.began_ns and save.doubt != UNSEEN:
            # An earlier keeper has watched it.
            return save.doubt
        if save.doubt.endswith(DELETED) and save.doubt.removesuffix(DELETED) not in save.written:
            # A user has pruned it.
            return save.doubt
        authors, before = self._book.writers.authors(files), series.history.predecessor_of(save)
        has_ended_well = bool(authors) and all(writer.has_ended_well for writer in authors)
        if save.is_committed:
            # The job has resumed with fewer ranks, or one of them is late. A final save may lack the optimizer.
            key = save.verdict.key or (self._older_part(series, save, before) if before else "")
            is_meant = has_ended_well and role_in_job(key) not in map(role_in_job, save.written)
            return (
                f"it has less than the save before, which has {key}" if key and not is_meant else ""
            )
        if before is not None and any(writer.born_ns > before.last_ns for writer in authors):
            # A new job has written rank_0/, and perhaps has no rank 1.
            key = self._older_part(series, save, before)
            if key and role_in_job(key) in map(role_in_job, save.written):
                return f"it has less than the save before, which has {key}"
        if doubt := self._doubt_about_state(save):
            return doubt
        if has_ended_well or (save.is_complete and (before or save.pointers or save.markers())):
            return ""
        # A first save has nothing to be compared with. A wait after the death of its job knows nothing about it.
        is_accepted = max(file.mtime_ns for file in files) <= series.record.accepted_ns
        return self._doubt_about_writers(authors, has_paused=save.is_complete or is_accepted)

    def _doubt_about_writers(self, authors: list[Writer], *, has_paused: bool) -> str:
        unfinished = [
            one for one in authors if not one.has_ended_well and not one.is_status_unknown
        ]
        if not all(map(self._deaths.is_running, unfinished)):
            return INTERRUPTED
        return UNFINISHED if unfinished and not has_paused else ""

    def _doubt_about_state(self, save: Save) -> str:
        """Returns a doubt if the job writes a state.json with each undeclared save, and it is ahead or behind now."""
        weights = [] if save.label or save.is_committed else save.data()
        weights = [file for file in weights if not is_best(file.key)][-1:]
        for writer in self._book.writers.authors(weights):
            if not writer.has_ended_well and (key := _state_out_of_step(writer, weights[0].key)):
                return f"{key} may be of another step"
        return ""

    def _older_part(self, series: KeptSeries, save: Save, before: Save) -> str:
        """Returns a file of rank_2/, if that was saved with *before* and not with its successor."""
        margin_ns, uid = (save.saved_ns - before.saved_ns) / 2, save.written[min(save.written)].uid
        for part in other_parts(self._book, series):
            last = part.history.current.get("")
            own = (file.key for file in last.written.values() if file.uid == uid) if last else ()
            is_older = last is not None and abs(last.saved_ns - before.saved_ns) < margin_ns
            if is_older and (key := min(own, default="")):
                return key
            if part.record.name in series.record.parts and not part.is_loaded:
                # A new mount has not read that part yet.
                return part.record.homes[0] + posixpath.basename(min(save.written))
        return ""

    def _was_seen(self, file: SavedFile) -> bool:
        """Returns whether a version was written through this mount."""
        is_found = self._store is not None and self._store.has(file)
        return not is_found or bool(self._book.writers.authors([file]))

    async def doubts(self, keys: Iterable[str]) -> dict[str, str]:
        """Returns the doubts about the saves that have these weights, by key. Raises StoreError."""
        doubts, manifests = {}, dict[str, Manifest | None]()
        for file in filter(None, map(self._names.find, keys)):
            place = self._book.locate(file.key)
            series = self._book.series.get(place.series) if place else None
            save = series.history.current.get(place.label) if series and place else None
            if series is None or save is None or file.key not in save.listing.files:
                doubt = self._doubt_without_save(file)
            else:
                doubt = self._doubt_about(series, save) if save.doubt and save.written else ""
                doubt = series.history.deletion_in(save) or doubt
            is_found = not self._was_seen(file)
            if is_found and is_best(posixpath.basename(file.key)):
                # A rule may have deleted all other saves.
                doubt = doubt or "it is a best model, and jobs usually resume from other files"
            elif is_found and doubt in ("", UNSEEN) and place and self._store is not None:
                # The keeper reads a series only when it changes.
                for name in {place.series, place.home + "*"} - manifests.keys():
                    manifests[name] = await self._store.manifest_of(name)
                if (manifest := manifests[place.series]) and _lists(manifest, file):
                    doubt = await self._doubt_by(manifest, manifests[place.home + "*"])
            if doubt:
                doubts[file.key] = doubt
        return doubts

    def _doubt_without_save(self, file: SavedFile) -> str:
        """Judges an old checkpoint, or files whose names form no series."""
        if not self._was_seen(file):
            return UNSEEN
        authors, until_ns = self._book.writers.authors([file]), file.mtime_ns + self._book.settle_ns
        weights = (write for author in authors for write in author.writes if write.is_data)
        if self._book.group_of(file.key) or any(write.began_ns > until_ns for write in weights):
            return ""  # its job has gone on
        return self._doubt_about_writers(authors, has_paused=self._names.now_ns() >= until_ns)

    async def _doubt_by(self, manifest: Manifest, fixed: Manifest | None) -> str:
        """*fixed*: the manifest of the fixed names in the same directory, such as last.ckpt."""
        extras = set(manifest.carried).difference(manifest.habit.names)
        extras -= {key for key in extras if _may_be_needed(key) and kind_of(key) is not WEIGHTS}
        needed = {one.path for one in (*manifest.files, *manifest.pointers)} - extras
        needed.update(manifest.beside)
        usual = fixed.habit.names if fixed and fixed is not manifest else ()
        for file in fixed.files if fixed else ():
            is_recent = file.mtime_ns > manifest.saved_ns - self._book.settle_ns
            if is_recent and file.path in usual and _may_be_needed(file.path):
                needed.add(file.path)
        for directory in sorted(set(map(directory_of, needed))):
            needed -= {entry.key for entry in await self._names.entries(directory)}
        if needed:
            return min(needed) + DELETED
        return manifest.doubt or await self._doubt_about_other_series(manifest)

    async def _doubt_about_other_series(self, manifest: Manifest) -> str:
        """Returns a doubt unless the store has disc/ of the same save as gen/, and of no later one."""
        for name, margin_ns in manifest.in_step:
            other = await self._store.manifest_of(name) if self._store is not None else None
            if other is None or abs(other.saved_ns - manifest.saved_ns) > margin_ns:
                return HALF_UPLOADED
            for directory in other.homes:
                weights = [one for one in await self._names.entries(directory) if one.is_data]
                for file in await self._names.complete(weights):
                    place = self._book.locate(file.key)
                    if (
                        place
                        and place.series == name
                        and file.mtime_ns > other.saved_ns + margin_ns
                    ):
                        return HALF_UPLOADED
        return ""


def _state_out_of_step(writer: Writer, weights: str) -> str:
    """Returns a small file that has come once with each of the last versions of some weights, and now differs."""
    files = [one for one in under_final_names(writer.writes) if one.kind is Kind.FILE]
    saves = [one for one in files if one.key == weights][-3:]
    states = {one.key for one in files if not one.is_data and _may_be_needed(one.key)}
    for key in sorted(states) if len(saves) > 1 else ():
        times_ns = [one.began_ns for one in files if one.key == key]
        has_come = times_ns[-1] > saves[-1].began_ns
        for old, new in itertools.pairwise(saves):
            between_ns = [at_ns for at_ns in times_ns if old.began_ns < at_ns < new.began_ns]
            if len(between_ns) != 1:
                break  # it has a pace of its own
            # A version belongs to the nearer save. One that ends a save must have come since the last weights.
            ends_save = between_ns[0] - old.ended_ns < new.began_ns - between_ns[0]
            if ends_save == has_come:
                break
        else:
            return key
    return ""


def _lists(manifest: Manifest, file: SavedFile) -> bool:
    return any(
        (one.path, one.size, one.mtime_ns) == (file.key, file.size, file.mtime_ns)
        for one in manifest.files
    )


def files_beside(book: SeriesBook, series: KeptSeries, checkpoint: WholeSave) -> tuple[str, ...]:
    """Returns the state that a job has saved with a checkpoint outside its series: state.json above actor/."""
    files = list(series.record.companions.get(checkpoint.saved_ns, ()))
    if not checkpoint.pointers:  # `latest` names actor/, and ends critic/ too
        files += (one for one in series.trackers.values() if one.mtime_ns >= checkpoint.saved_ns)
    keys = (file.key for file in files if not file.key.endswith("/"))

    def is_needed(key: str) -> bool:
        group = book.group_of(key)  # critic/step_5.pt belongs to actor/step_5.pt
        return _may_be_needed(key) or (group is not None and group.label == checkpoint.label)

    return tuple(itertools.islice(filter(is_needed, keys), MAX_BESIDE))


def series_in_step(book: SeriesBook, series: KeptSeries) -> tuple[tuple[str, int], ...]:
    """Returns the series that came with the saves before the last, with a margin, if a cut may come between them."""
    saves = [save for save in series.history.saves if save.data()][-3:]
    if len(saves) < 2 or not series.lacks_pauses:
        return ()
    margin_ns = min(new.saved_ns - old.saved_ns for old, new in itertools.pairwise(saves)) // 2
    uid = saves[-1].data()[0].uid

    def has_come_with(save: Save, other: KeptSeries) -> bool:
        recent = other.history.saves[-2 * REMEMBERED :]
        near = (one for one in recent if abs(one.saved_ns - save.saved_ns) < margin_ns)
        files = (file for one in near for file in one.data()[:1] if file.uid == uid)
        return any(not any(map(is_best, file.key.split("/"))) for file in files)

    # The clock of its writer may be ahead of the keeper's.
    since_ns = min(saves[0].saved_ns, saves[0].changed_ns) - margin_ns
    names = (
        (other.record.name, margin_ns)
        for other in book.changed_since(since_ns)
        if other is not series and all(has_come_with(save, other) for save in saves[:-1])
    )
    return tuple(itertools.islice(names, MAX_IN_STEP))


def _may_be_needed(key: str) -> bool:
    """Returns False for a numbered export or a heartbeat, which the job may delete."""
    is_numbered = any(map(str.isdigit, without_ranks(posixpath.basename(key))))
    return not is_numbered and (is_named_like_state(key) or is_named_like_marker(key))
