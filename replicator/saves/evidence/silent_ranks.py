"""Finds the saves that lack the shard of a rank on a silent node. Silence is no proof that a rank has left its job.

Invariants:
- Each save is compared with the last whole one, however many lie between. The keeper's record keeps that one, and the
  record of a silent process keeps its last files. So neither a new keeper nor a long job forgets the rank.
- A shard is owed until it arrives, its process is seen to exit, or the job is restarted. It is not owed if the other
  ranks have taken over its bytes, or if an index names all files like it.
"""

import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

from fs.checkpoints.lacks import Shape, missing_roles
from fs.checkpoints.learning import is_named_like_state, without_part
from fs.checkpoints.names import is_best
from fs.checkpoints.records import SavedFile
from fs.checkpoints.save import Save
from fs.checkpoints.vocabulary import is_result
from fs.policy.rules import is_commit
from fs.threads import in_slices
from fs.writers.writes import NODE_LOST, Writer, WriterId, role_in_job
from replicator.saves.book import KeptSeries, SeriesBook, SilentRank
from replicator.saves.recovery_rules.comparison import NOTICED_NS
from replicator.saves.recovery_rules.mixtures import LAG_SHARE
from replicator.saves.site import Names, Site

# rank_2/model.pt and model_shard2.pt. worker_2/ and lora_rank_8/ may be jobs of their own.
_OF_RANK = re.compile(r"(?:(?:^|/)rank[-_=]?\d+/|(?:rank|shard)[-_=]?\d)[^/]*$")


class SilentRanks:
    """Examines the series of *book*. Raises CkptfsError, FsError."""

    def __init__(self, book: SeriesBook, names: Names, site: Site) -> None:
        self._book = book
        self._names = names
        self._site = site

    async def find(self, series: KeptSeries) -> dict[Save, SilentRank]:
        """Returns the saves of a series that lack a silent rank."""
        history, found = series.history, dict[Save, SilentRank]()
        if not self._site.has_replicas:
            return found  # a single mount hears all its processes
        # Each whole save, with those that follow it. A first save may not have been judged yet.
        later: dict[Save, list[Save]] = {}
        for save in filter(Save.data, history.saves):
            if save.is_complete or not (later or history.since_complete()[0].is_complete):
                later[save] = []
            elif later and not (save.listing.writing and history.current.get(save.label) is save):
                later[next(reversed(later))].append(save)
        for whole, saves in later.items():
            found |= await self._after(series, whole, saves) if saves else {}
        return found

    async def _after(
        self, series: KeptSeries, whole: Save, saves: list[Save]
    ) -> dict[Save, SilentRank]:
        """Examines the *saves* that follow a *whole* one."""
        authors, parts = self._book.writers.authors, self._parts(series, whole)
        margin_ns = LAG_SHARE * (saves[0].saved_ns - whole.saved_ns)
        beside = _saved_with(whole, parts, margin_ns)
        usual = _weights([whole, *beside.values()])
        others = [file for part in beside.values() for file in part.written.values()]
        ranks: dict[WriterId, Writer] = {}
        savers, found = list[Writer](), {}
        async for save in in_slices(saves[::-1]):
            files = _weights([save, *_other_parts(save, beside)])
            present, indexed = _shape(files), _indexed_roles(series, save)
            short = set(missing_roles(present, [_shape(usual)])) - indexed
            shards = self._shards(series, whole, beside, short, present)
            if not shards:
                continue
            if not (savers or authors(files)):  # the record arrives apart from the names
                await self._site.catch_up_writers()
            # The record of a running process has only its last saves.
            if not (savers := authors(files) or savers):
                continue
            if has_resumed := all(one.born_ns > whole.saved_ns for one in savers):
                ranks = {one.id: one for one in self._resumed_with(savers, shards)}
            else:
                ranks |= {one.id: one for one in (*authors(shards), *savers)}
            owing = [one for one in ranks.values() if _owes(one, save, savers, shards)]
            if not owing:
                continue
            away = [one for one in (*owing, *savers) if self._was_away(one, whole.first_ns)]
            silent = {one.id[0] for one in owing} - {one.id[0] for one in savers}
            if save is saves[0] and has_resumed and not away:
                # This save would count at once, because the job may have fewer ranks now.
                silent = await self._site.find_silent(silent)
            elif self._names.now_ns() - saves[0].first_ns > NOTICED_NS:
                silent = set()  # their nodes have kept their leases, so the ranks are idle
            elif save is saves[0] and not beside:
                silent = set()  # it is only late so far (ComparedSave.late_rank)
            if suspects := away + [one for one in owing if one.id[0] in silent]:
                key, since_ns = shards[-1].key, (whole.saved_ns + saves[0].first_ns) // 2
                found[save] = SilentRank(suspects[0], key, whole, others, since_ns, savers, bool(away))
        return found

    def _was_away(self, process: Writer, since_ns: int) -> bool:
        return process.status == NODE_LOST or self._site.away_ns(process.id[0]) > since_ns

    def _parts(self, series: KeptSeries, whole: Save) -> list[KeptSeries]:
        """Returns the series that may have other parts of its saves: rank_1/ beside rank_0/, or critic/ beside actor/."""
        home = posixpath.dirname(series.record.name)
        if not whole.written or (run := without_part(home)) == home:
            return []
        homes = {one: posixpath.dirname(name) for name, one in self._book.series.items()}
        return [one for one, path in homes.items() if home != path != run == without_part(path)]

    def _shards(
        self,
        series: KeptSeries,
        whole: Save,
        beside: dict[KeptSeries, Save],
        short: set[str],
        present: Shape,
    ) -> list[SavedFile]:
        """Returns the weights of a *whole* save that have *short* roles, and cannot be those of another job."""
        saves, shards = {series: whole} | beside, []
        commit = self._book.grouping.policy.commit_for(whole.written) if short else ""
        keys = (key for save in saves.values() for key in save.listing.files)
        # done_vit and done_cnn end the saves of two jobs.
        has_commit = bool(commit) and sum(is_commit(commit, key) for key in keys) < 2
        for part, save in saves.items() if short else ():
            pointers = whole.pointers.keys() | save.pointers.keys()
            has_end = has_commit or bool(pointers & series.trackers.keys() & part.trackers.keys())
            has_end = has_end or (part is series and bool(whole.markers()))
            for file in _weights([save]):
                if (role := role_in_job(file.key)) not in short:
                    continue
                habit, group = save.habit.names, self._book.group_of(file.key)
                is_usual = not habit or part.history.name_of(file.key) in habit
                is_inside = bool(group and (group.entry != file.key or role in present))
                if _OF_RANK.search(file.key) or has_end or (part is series and is_inside):
                    # Another process may write replay.pkl only at times.
                    is_state = is_named_like_state(file.key) or _OF_RANK.search(file.key)
                    is_state = is_state or part is not series
                    shards += [file] if role in present or (is_usual and is_state) else []
        return shards

    def _resumed_with(self, savers: list[Writer], shards: list[SavedFile]) -> list[Writer]:
        """Returns the processes that have loaded a shard of their own after the start of *savers*."""
        born_ns = min(one.born_ns for one in savers)
        loaded = {read.key for one in savers for read in one.reads}
        own = {(file.key, file.mtime_ns) for file in shards if file.key not in loaded}
        return [
            process
            for process in (self._book.writers.near(savers[0]) if loaded else ())
            if any(
                (one.key, one.mtime_ns) in own and one.ended_ns > born_ns for one in process.reads
            )
        ]


def _owes(rank: Writer, save: Save, savers: list[Writer], shards: list[SavedFile]) -> bool:
    """Returns whether a process has had files like *shards*, and has neither written a save nor exited before it."""
    has_exited = rank.status != NODE_LOST and 0 < rank.ended_ns < save.last_ns
    if has_exited or any(rank.id == one.id for one in savers):
        return False
    keys = (*(one.key for one in rank.writes), *(one.key for one in rank.reads))
    return not {role_in_job(file.key) for file in shards}.isdisjoint(map(role_in_job, keys))


def _saved_with(
    save: Save, parts: Iterable[KeptSeries], margin_ns: float
) -> dict[KeptSeries, Save]:
    """Returns the saves that other parts have made at the time of a save."""
    return {
        part: other
        for part in parts
        for other in part.history.saves
        if other.written and abs(other.saved_ns - save.saved_ns) <= margin_ns
    }


def _other_parts(save: Save, beside: dict[KeptSeries, Save]) -> Iterator[Save]:
    """Yields the newest save of each part that has the step of a save, and follows the one in *beside*."""
    for part, whole in beside.items():
        later = (one for one in part.history.saves if one.saved_ns > whole.saved_ns)
        alike = [one for one in later if one.listing.numbers == save.listing.numbers]
        yield from [one for one in alike if one.written][-1:]


def _weights(saves: Iterable[Save]) -> list[SavedFile]:
    """Returns the weights from which a job resumes, without those that an evaluator has added."""
    weights: list[SavedFile] = []
    for save in saves:
        others = save.listing.evaluations
        own = (file for file in save.data() if file.key not in others)
        weights += (one for one in own if not (is_best(one.key) or is_result(one.key)))
    return weights


def _shape(files: list[SavedFile]) -> Shape:
    sizes = defaultdict(list)
    for file in files:
        sizes[role_in_job(file.key)].append(file.size)
    return dict(sizes)


def _indexed_roles(series: KeptSeries, save: Save) -> set[str]:
    """Returns the roles of the files that an index of the whole save names, if the save has written all of these."""
    roles: set[str] = set()
    for key, file in save.listing.files.items():
        if key.endswith(("/.metadata", ".index.json")) and file.id in series.verdicts:
            names = series.verdicts[file.id].names
            keys = {posixpath.join(posixpath.dirname(key), name) for name in names}
            roles.update(map(role_in_job, keys) if keys <= save.written.keys() else ())
    return roles
