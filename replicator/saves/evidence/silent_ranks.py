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
from replicator.saves.recovery_rules.partners import LAG_SHARE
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

    def of_newest(self, series: KeptSeries, found: dict[Save, SilentRank]) -> SilentRank | None:
        """Returns the rank that the newest closed save lacks, once the saves that were *found* are judged."""
        saves, known = series.history.since_complete(), series.silent_rank
        closed = [one for one in saves if one in found or (one.data() and not one.listing.writing)]
        if closed and known and known.was_away and closed[-1].saved_ns <= known.whole.saved_ns:
            # A recovery has set step_5/ aside while its job lives, and `latest` may still get that name.
            savers = filter(None, (self._book.writers.get(one.id) for one in known.savers))
            return known if series.deaths or any(map(self._is_running, savers)) else None
        return found.get(closed[-1]) if closed else None

    def _is_running(self, process: Writer) -> bool:
        """A process on a lost node cannot record its end."""
        has_left = any(one.inos is None for one in self._site.endings(process.id[0]))
        return not (process.ended_ns or has_left)

    async def _after(
        self, series: KeptSeries, whole: Save, saves: list[Save]
    ) -> dict[Save, SilentRank]:
        """Examines the *saves* that follow a *whole* one."""
        authors, now_ns = self._book.writers.authors, self._names.now_ns()
        beside = self._saved_with(series, whole, LAG_SHARE * (saves[0].saved_ns - whole.saved_ns))
        usual, since_ns = (
            _shape([whole, *beside.values()]),
            (whole.saved_ns + saves[0].first_ns) // 2,
        )
        others = [file for one in beside.values() for file in one.written.values()]
        for part, one in beside.items():
            others += part.record.companions.get(one.saved_ns, ())
        began_ns, saved_ns = whole.first_ns, whole.saved_ns
        ranks, savers, found = dict[WriterId, Writer](), list[Writer](), dict[Save, SilentRank]()
        async for save in in_slices(saves[::-1]):
            # 1. The save has fewer bytes of some role.
            parts = [save, *_other_parts(save, beside)]
            present, files = _shape(parts), _weights(parts)
            short = set(missing_roles(present, [usual])) - _indexed_roles(series, save)
            shards = self._shards(series, whole, beside, short, present) if short else []
            if not shards:
                continue

            # 2. A process of the same job owes them. The record of a running one has only its last saves.
            if save is saves[-1] and not authors(files):  # it arrives apart from the names
                await self._site.catch_up_writers()
            if not (savers := authors(files) or savers):
                continue
            if has_resumed := all(one.born_ns > saved_ns for one in savers):
                ranks = {one.id: one for one in self._resumed_with(savers, shards)}
            else:
                ranks |= {one.id: one for one in (*authors(shards), *savers)}
            owing = list(_owing(ranks.values(), save, savers, shards))

            # 3. Its node has been without a lease. A rank that has returned may also write deleted steps anew.
            away_ns = {one.id: self._site.away_ns(one.id[0]) for one in (*owing, *savers)}
            away = [one for one in owing if one.status == NODE_LOST or away_ns[one.id] > began_ns]
            away += [one for one in savers if owing and began_ns < away_ns[one.id] < now_ns]

            # 4. Or its node may be about to lose its lease.
            silent = {one.id[0] for one in owing if not one.ended_ns} - {
                one.id[0] for one in savers
            }
            is_only_late = False
            if away or now_ns - saves[0].first_ns > NOTICED_NS:
                silent = set()  # without a loss by now, the rank is only idle
            elif save is saves[0] and (has_resumed or not beside):
                # If the node can save, the job is smaller now, or the rules for any late rank apply.
                silent = await self._site.find_cut_off(silent)
            elif len(saves) == 1 and any(map(series.overlaps, self._book.awaited_paths)):
                # Only for a wait: each part of each save would probe the nodes of all others.
                is_only_late = not await self._site.find_cut_off(silent)
            if suspects := away or [one for one in owing if one.id[0] in silent]:
                key = shards[-1].key
                found[save] = SilentRank(
                    suspects[0], key, whole, others, since_ns, savers, bool(away), is_only_late
                )
        return found

    def _saved_with(
        self, series: KeptSeries, save: Save, margin_ns: float
    ) -> dict[KeptSeries, Save]:
        """Returns the other parts of a save: rank_1/ beside rank_0/, or critic/ beside actor/."""
        home = posixpath.dirname(series.record.name)
        run = without_part(home)
        return {
            part: other
            for name, part in (self._book.series.items() if run != home else ())
            if (path := posixpath.dirname(name)) not in (home, run) and without_part(path) == run
            for other in part.history.saves
            if other.written and abs(other.saved_ns - save.saved_ns) <= margin_ns
        }

    def _shards(
        self,
        series: KeptSeries,
        whole: Save,
        beside: dict[KeptSeries, Save],
        short: set[str],
        present: Shape,
    ) -> list[SavedFile]:
        """Returns the weights of a *whole* save that have *short* roles, and cannot be those of another job."""
        saves, shards, has_marker = {series: whole} | beside, [], bool(whole.markers())
        commit = self._book.grouping.policy.commit_for(whole.written)
        keys = (key for save in saves.values() for key in save.listing.files)
        # done_vit and done_cnn end the saves of two jobs.
        has_commit = bool(commit) and sum(is_commit(commit, key) for key in keys) < 2
        for part, save in saves.items():
            habit = set(save.habit.names)
            pointers = whole.pointers.keys() | save.pointers.keys()
            has_same_end = has_commit or bool(
                pointers & series.trackers.keys() & part.trackers.keys()
            )
            for file in _weights([save]):
                role, group = role_in_job(file.key), self._book.group_of(file.key)
                is_of_rank = _OF_RANK.search(file.key) is not None
                # step_5/0.pt and step_5/critic.pt are parts of one save. vit_5.pt and cnn_5.pt need not be.
                is_inside = bool(group and (group.entry != file.key or role in present))
                is_inside = part is series and (is_inside or has_marker)
                # Another process may write replay.pkl only at times.
                is_usual = not habit or part.history.name_of(file.key) in habit
                is_state = is_of_rank or part is not series or is_named_like_state(file.key)
                is_needed = role in present or (is_usual and is_state)
                if role in short and is_needed and (is_of_rank or has_same_end or is_inside):
                    shards.append(file)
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


def _owing(
    ranks: Iterable[Writer], save: Save, savers: list[Writer], shards: list[SavedFile]
) -> Iterator[Writer]:
    """Yields the processes that have had files like *shards*, and have neither written a save nor exited before it."""
    done, last_ns = {one.id for one in savers}, save.last_ns
    roles = {role_in_job(file.key) for file in shards}
    for rank in ranks:
        has_exited = rank.status != NODE_LOST and 0 < rank.ended_ns < last_ns
        if not (has_exited or rank.id in done):
            keys = (*(one.key for one in rank.writes), *(one.key for one in rank.reads))
            yield from () if roles.isdisjoint(map(role_in_job, keys)) else [rank]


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


def _shape(saves: list[Save]) -> Shape:
    sizes = defaultdict(list)
    for file in _weights(saves):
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
