"""Reads the names, pointers and formats of one series.

Invariant: only the newest checkpoints are read, and the contents of each version only once.
"""

import posixpath
import stat
from collections import defaultdict
from collections.abc import Callable
from functools import partial

import trio

from fs.checkpoints.judge import FileVerdict, can_prove, is_examined, judge_file
from fs.checkpoints.kinds import LOG, POINTER, WEIGHTS, kind_of
from fs.checkpoints.names import Group, has_temporary
from fs.checkpoints.pointers import may_point, mentions
from fs.checkpoints.records import MAX_FILES, SavedFile, VersionId, replace
from fs.checkpoints.save import SaveListing
from fs.checkpoints.vocabulary import is_tracker
from fs.metadata.paths import directory_of
from fs.storage.base import StoreError
from fs.threads import for_each, in_slices, run_in_thread
from fs.writers.writes import Kind, role_in_job
from replicator.saves.batches import keep_if
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.outputs import is_output
from replicator.saves.site import Names, Site, StoreSide

NEWEST = 3  # checkpoints that are read, by time and by number
READS_AT_ONCE = 8
COMPARED_FILES = 64


class SeriesReader:
    """Reads series of *book* from the names, the RAM and the object store of a mount."""

    def __init__(self, book: SeriesBook, names: Names, site: Site, store: StoreSide | None) -> None:
        self._book = book
        self._names = names
        self._site = site
        self._store = store
        self._limiter = trio.CapacityLimiter(READS_AT_ONCE)
        self._reads: set[trio.CancelScope] = set()

    def abandon_reads(self) -> None:
        """Lets the running reads begin again, because their nodes may be lost."""
        for scope in self._reads:
            scope.cancel()

    async def listings(self, series: KeptSeries, *, is_recovery: bool) -> dict[str, SaveListing]:
        """Returns the newest checkpoints by label. For a recovery or a silent rank, also all after a safe one."""
        self._book.note_listing(series)
        listings: defaultdict[str, SaveListing] = defaultdict(SaveListing)
        groups: dict[str, Group] = {}
        await self._read_trackers(series)  # first, so that no file that they name is missed
        for home in () if series.has_unknown_names else series.record.homes:
            async for entry in in_slices(await self._names.entries(home)):
                place = self._book.locate(entry.key)
                if place is None or place.series != series.record.name or is_pointer(entry):
                    continue
                listings[place.label].entries.append(entry)
                if place.group is not None:
                    groups[place.label] = place.group
                    listings[place.label].numbers = place.group.numbers
        existing = dict(listings)
        wanted = _newest(series, listings, is_recovery=is_recovery or bool(series.silent_rank))
        for label in listings.keys() - wanted:
            del listings[label]
        above, stored = self._directories_above(series), await self._stored_trackers(series)
        for label, listing in listings.items():
            listing.directories += above
            await self._descend(series, listing)
            if not label:
                outputs = await keep_if(
                    partial(is_output, self._book, self._names), listing.entries
                )
                listing.outputs = {file.key for file in outputs}
                for key in listing.outputs:
                    listing.files.pop(key, None)
            listing.evaluations = self._evaluations(listing) if label else set()
            # The stored `latest` says nothing about a slot that the job has begun to write again.
            weights = (one for one in listing.files.values() if stored and one.is_data)
            weights_ns = max((one.mtime_ns for one in weights), default=0)
            earlier = (each for each in stored if each.mtime_ns >= weights_ns)
            listing.pointers = [
                each
                for each in (*earlier, *series.trackers.values())
                if each.text
                and mentions(each.key, each.text.decode(errors="replace"), groups[label])
            ]
        series.succession.observe(existing)
        self._add_writers(series, listings)
        if (fixed := listings.get("")) is not None:
            fixed.replaced_ns = self._book.writers.replaced_ns(fixed.files)
        seen = (
            each
            for one in listings.values()
            for each in (*one.files.values(), *one.directories, *one.temporary)
        )
        self._book.watch(series, {each.ino for each in (*seen, *series.trackers.values())})
        return dict(listings)

    def _evaluations(self, listing: SaveListing) -> set[str]:
        """Returns the files that a process has added to a checkpoint after it has read the weights of another one."""
        authors, keys = self._book.writers.authors(listing.files.values()), set[str]()
        if len(authors) < 2 or not any(author.loaded for author in authors):
            return keys
        # resumed ranks have read the files of an earlier job, and a rank may read those of its peers
        written = {
            write.key for author in authors for write in author.writes if write.kind is Kind.FILE
        }
        for author in authors:
            read = set(
                map(role_in_job, filter(self._book.group_of, written.intersection(author.loaded)))
            )
            if read and read.isdisjoint(write.role for write in author.writes):
                keys.update(write.key for write in author.writes)
        return keys

    def _directories_above(self, series: KeptSeries) -> list[SavedFile]:
        keys = set()
        for home in series.record.homes:
            while home:
                keys.add(home)
                home = directory_of(home)
        return list(filter(None, map(self._names.find, sorted(keys))))

    async def _descend(self, series: KeptSeries, listing: SaveListing) -> None:
        """Adds all files at or below the entries of a checkpoint."""
        listing.entries = await self._names.complete(listing.entries[: MAX_FILES + 1])
        found = list(listing.entries)
        while found and len(listing.files) <= MAX_FILES:
            entry = found.pop()
            if not entry.key.endswith("/"):
                if _was_closed(entry):
                    listing.files[entry.key] = entry
                continue
            listing.directories.append(entry)
            below = []
            async for each in in_slices(await self._names.entries(entry.key)):
                if (place := self._book.locate(each.key)) and place.series == series.record.name:
                    below.append(each)
                elif has_temporary(posixpath.basename(each.key)) and kind_of(each.key) is not LOG:
                    listing.temporary.append(each)
            found += await self._names.complete(below[: MAX_FILES + 1])
        listing.directories.sort(key=lambda each: each.key)
        # the time of a directory changes with each of its entries
        listing.directories = [replace(each, mtime_ns=0) for each in listing.directories]

    def _add_writers(self, series: KeptSeries, listings: defaultdict[str, SaveListing]) -> None:
        saves = series.history.saves
        is_young = len(saves) < 2 and not any(save.is_complete for save in saves)
        for writer in self._site.writers():
            place = self._book.locate(writer.key)
            if place is None or place.series != series.record.name:
                continue
            if place.label in listings and writer.key in listings[place.label].outputs:
                continue
            if (
                place.group is not None
                or any(writer.key in save.written for save in saves)
                or (
                    kind_of(writer.key) is WEIGHTS
                    and (is_young or writer.since_ns > saves[-1].saved_ns)
                )
            ):
                listings[place.label].writing.append(writer)
            elif place.label in listings:  # such as a database, which is open all the time
                listings[place.label].files.pop(writer.key, None)
                listings[place.label].left_out.add(writer.key)

    # contents

    async def _read_trackers(self, series: KeptSeries) -> None:
        """Reads the pointers in and above the directories of a numbered series."""
        homes = () if series.record.is_fixed else series.record.homes
        trackers = {}
        for directory in {*homes, *map(directory_of, homes)}:
            entries = in_slices(await self._names.entries(directory))
            found = [each async for each in entries if is_tracker(each.key) and _was_closed(each)]
            for file in filter(is_pointer, await self._names.complete(found)):
                known = series.trackers.get(file.key)
                text = known.text if known is not None and known.id == file.id else file.text
                if text is None:
                    text = await self._read_text(file)
                trackers[file.key] = replace(file, text=text)
        series.note_trackers(trackers)

    async def _stored_trackers(self, series: KeptSeries) -> list[SavedFile]:
        """Returns the versions of trackers that a cut has uploaded, and the job has replaced, between two reviews.

        The store's `latest` names step_4/, so that is durable, and must become the safe checkpoint.
        """
        saves, safe = series.history.saves, series.record.store.safe
        if self._store is None or safe is None:
            return []
        seen = {pointer.id for save in saves for pointer in save.pointers.values()}
        seen |= {tracker.id for tracker in series.trackers.values()}
        return [
            replace(file, text=await self._read_text(file))
            for file in filter(None, map(self._store.stored_version, series.trackers))
            if file.id not in seen and file.mtime_ns > safe.saved_ns and is_pointer(file)
        ]

    async def _read_text(self, file: SavedFile) -> bytes | None:
        return await self.read(file, lambda read: read(0, file.size)) if file.size else b""

    async def examine(self, series: KeptSeries, *, is_recovery: bool) -> set[VersionId]:
        """Checks the formats of saves that are not complete yet. Returns the needed versions that cannot be read."""
        history, safe = series.history, series.record.store.safe
        series.begin_examining()
        unjudged = [
            file
            for save in history.current.values()
            if not save.is_complete
            for key, file in (save.indexes() | save.written).items()
            if file.id not in series.verdicts and key in save.listing.files
        ]

        last_whole = history.since_complete()[0].data() if unjudged else []
        usual_sizes = {history.name_of(file.key): file.size for file in last_whole[:COMPARED_FILES]}

        def is_wanted(file: SavedFile) -> bool:
            # agent.state has no known suffix, and may lack only its last bytes
            has_shrunk = file.is_data and file.size < usual_sizes.get(history.name_of(file.key), 0)
            is_known = stat.S_ISREG(file.mode) and (is_examined(file.key) or has_shrunk)
            # The previous mount has not confirmed what is newer than its manifest.
            is_new = safe is not None and file.mtime_ns > safe.saved_ns
            return is_known and (is_recovery or is_new or not self._is_only_stored(file))

        wanted = await keep_if(is_wanted, unjudged)

        def is_needless(file: SavedFile) -> bool:
            # a read can wait behind replicas, and most recoveries need none
            return bool(series.deaths) and self._book.writers.was_closed_by_death(file)

        async def cancel_if_needless(file: SavedFile, reading: trio.CancelScope) -> None:
            # The news of a death can come after the file that it has closed.
            while not is_needless(file):
                await series.hurry.next.wait()
            reading.cancel()

        async def check(file: SavedFile) -> None:
            if not is_needless(file):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(cancel_if_needless, file, nursery.cancel_scope)
                    await self.verdict_of(series, file)
                    nursery.cancel_scope.cancel()

        if wanted:
            await for_each(wanted, check, READS_AT_ONCE)
        return {file.id for file in wanted if can_prove(file.key)} - series.verdicts.keys()

    async def verdict_of(self, series: KeptSeries, file: SavedFile) -> FileVerdict | None:
        """Returns what the contents of a version show; None if it cannot be read."""
        if file.id not in series.verdicts:
            judge = partial(judge_file, file.key, file.size)
            verdict = await self.read(file, judge) if file.size else judge(lambda at, length: b"")
            if verdict is not None:
                series.note_verdict(file, verdict)
        return series.verdicts.get(file.id)

    def _is_only_stored(self, file: SavedFile) -> bool:
        return self._store is not None and self._store.has(file) and not self._site.has_copy(file)

    async def read[T](
        self, file: SavedFile, use: Callable[[Callable[[int, int], bytes]], T]
    ) -> T | None:
        """Calls *use* in a thread with a function that reads a version. None: no copy can be read."""
        for source in (self._site, self._store):
            read = None if source is None else source.reader(file)
            if read is None:
                continue
            self._reads.add(scope := trio.CancelScope())
            try:
                with scope:
                    limiter = self._limiter
                    return await run_in_thread(use, read, limiter=limiter, abandon_on_cancel=True)
            except StoreError, OSError:
                continue
            finally:
                self._reads.remove(scope)
            return await self.read(file, use)  # it was abandoned
        return None


def _was_closed(file: SavedFile) -> bool:
    """Returns whether a file has contents. One without is still an entry: a job would try to resume from it."""
    return bool(file.version) or not stat.S_ISREG(file.mode)


def is_pointer(file: SavedFile) -> bool:
    """Returns whether a file names the newest checkpoint, as `latest` does."""
    is_link = stat.S_ISLNK(file.mode)
    is_short = is_link or may_point(file.key, max(1, file.size))
    return is_short and kind_of(file.key, may_point=is_link) is POINTER


def _newest(series: KeptSeries, listings: dict[str, SaveListing], *, is_recovery: bool) -> set[str]:
    """Returns the labels of the checkpoints that are worth reading."""
    times = {label: max(each.mtime_ns for each in one.entries) for label, one in listings.items()}
    recorded = series.record.checkpoints()
    wanted = {checkpoint.label for checkpoint in recorded}
    if is_recovery:
        since_ns = min((checkpoint.saved_ns for checkpoint in recorded), default=0)
        lowest = min((listings[each].numbers for each in wanted & listings.keys()), default=())
        wanted |= {
            each for each in times if times[each] >= since_ns or listings[each].numbers > lowest
        }
    by_number = sorted(listings, key=lambda label: listings[label].numbers)
    return wanted | {*by_number[-NEWEST:], *sorted(by_number, key=times.__getitem__)[-NEWEST:]}
