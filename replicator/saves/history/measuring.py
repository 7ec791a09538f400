"""Turns the recent changes in one run into its saves. Pure.

Invariants:
- A save lasts from its first change to its last, with all pauses between its weights.
- A window holds the last three saves and a few that overlap them, so the cost of a save does not grow with the history.
"""

import bisect
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Sequence

from fs.checkpoints.completeness import role_of
from fs.checkpoints.frameworks import FINAL_MARKERS
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_best, jobs_in
from fs.checkpoints.records import replace
from fs.checkpoints.vocabulary import is_result
from fs.writers.bursts import MIN_PAUSE_NS, Burst, under_final_names
from fs.writers.writes import SECOND_NS, GroupOf, Kind, Write, Writer, WriterId
from replicator.saves.history.dividing import SETTLE_NS, Writers, by_job, saves_in
from replicator.saves.history.events import Period, RunHistory, SaveEvent
from replicator.saves.history.places import directories_up, is_best_copy, step_of

MAX_WINDOW = 100_000
KEPT_SAVES, MAX_PARTS = 3, 16

_Changes = dict[tuple[WriterId, Kind, str, int], Write]


class SaveWindow:
    """The last changes in a run."""

    def __init__(self) -> None:
        self._recorded: dict[WriterId, _Changes] = {}  # as the record of writers has them
        self._of_saves: _Changes = {}  # it may forget these before their save has ended
        self._writers: dict[WriterId, Writer] = {}
        self._since_ns = 0
        # Saves can overlap, so one that has left the window can have later changes.
        self._left: frozenset[tuple[WriterId, int]] = frozenset()
        self._measured: list[tuple[SaveEvent, Burst]] = []
        self._last_ns: list[int] = []  # the starts of the saves that further files can change
        self._unfinished_ns: set[int] = set()  # the starts of saves with open weights

    def __len__(self) -> int:
        return len(self._of_saves) + sum(map(len, self._recorded.values()))

    def set(self, writer: Writer, writes: Iterable[Write]) -> None:
        """Replaces the changes of a process."""
        self._writers[writer.id] = writer
        self._recorded[writer.id] = {
            (write.writer, write.kind, write.key, write.began_ns): write
            for write in writes
            if write.began_ns >= self._since_ns
        }

    def keep_writers(self, ids: Container[WriterId]) -> None:
        self._recorded = {key: changes for key, changes in self._recorded.items() if key in ids}

    def measure(self, deaths_ns: Sequence[int], group_of: GroupOf, commit: str) -> list[SaveEvent]:
        """Returns the saves that are not being written. No save has files of jobs before and after a death."""
        changes = {name: one for own in self._recorded.values() for name, one in own.items()}
        changes |= {name: one for name, one in self._of_saves.items() if name not in changes}
        self._writers = writers = {
            one.writer: self._writers[one.writer] for one in changes.values()
        }
        recent = [write for write in changes.values() if write.began_ns >= self._since_ns]
        recent = [write for write in recent if (write.writer, write.began_ns) not in self._left]
        savers: dict[WriterId | None, Writer] = {
            write.writer: writers[write.writer] for write in recent if write.is_data
        }
        lives = defaultdict(list)
        for write in recent:
            # A trainer that has outlived one of its forks saves on with the next ones.
            writer = writers[write.writer]
            start_ns = savers.get(writer.parent, writer).born_ns
            lives[bisect.bisect_left(deaths_ns, start_ns)].append(write)
        measured: list[tuple[SaveEvent, Burst]] = []
        for job in (job for life in lives.values() for job in by_job(life, writers, group_of)):
            has_first = writers[job[0].writer].born_ns >= self._since_ns
            bursts = saves_in(job, writers, group_of, commit, has_first=has_first)
            measured += zip(_events_of(bursts, job, writers, group_of), bursts, strict=True)
        self._measured = sorted(measured, key=lambda pair: pair[0].began_ns)
        self._remember(changes, [burst for _, burst in self._measured])
        return self._finished(group_of)

    def _finished(self, group_of: GroupOf) -> list[SaveEvent]:
        saves: list[SaveEvent] = []
        roles: frozenset[str] = frozenset()  # of the last save
        self._unfinished_ns = set()
        for save, burst in self._measured:
            unclosed = [write.key for write in burst.large if write.is_open]
            if not save.is_extra and all(self._writers[one.writer].ended_ns for one in burst.large):
                unclosed = [key for key in unclosed if not is_best_copy(key, group_of)]
            if unclosed and not save.is_broken:
                if not all(is_best_copy(key, group_of) for key in unclosed):
                    self._unfinished_ns.add(save.began_ns)
            elif saves and roles.isdisjoint(burst.kind) and _are_simultaneous(saves[-1], save):
                # Two processes write actor.pt and critic.pt.
                saves[-1] = saves[-1].with_part(save)
                roles |= burst.kind
            elif any(write.is_data for write in burst.large):
                saves.append(save)
                roles = frozenset(burst.kind)
        return saves

    def untouched(self, paths: Collection[str]) -> list[SaveEvent]:
        """Returns the last saves that have no file at or below *paths*."""
        return [
            save
            for save, burst in self._measured
            if not any(
                one.rstrip("/") in paths
                for key in burst.files
                if save.is_extra or not is_best(key)
                for one in directories_up(key)
            )
        ]

    def _remember(self, changes: _Changes, bursts: list[Burst]) -> None:
        # Only whole saves before it show that a late optim.pt belongs to model.pt, and is no export.
        last = bursts[-MAX_PARTS:]
        alike = [at for at, save in enumerate(last) if save.kind & last[-1].kind]
        if len(alike) >= KEPT_SAVES:
            first = alike[-KEPT_SAVES]
            last = last[next((at for at in range(first) if _may_go_on(last[at:])), first) :]
        if len(bursts) > len(last):
            self._since_ns = since_ns = last[0].began_ns
            older = (write for save in bursts[: -len(last)] for write in save.large)
            left = self._left | {(one.writer, one.began_ns) for one in older if not one.is_open}
            self._left = frozenset(one for one in left if one[1] >= since_ns)
            recent = {
                key: {name: one for name, one in recorded.items() if one.began_ns >= since_ns}
                for key, recorded in self._recorded.items()
            }
            self._recorded = {key: recorded for key, recorded in recent.items() if recorded}
        self._of_saves = {
            name: write
            for name, write in changes.items()
            if not write.is_open
            and any(save.began_ns <= write.began_ns <= save.ended_ns for save in last)
        }
        if len(self._of_saves) > MAX_WINDOW:
            self._of_saves, self._since_ns = {}, last[-1].ended_ns + 1

    def record(self, run: RunHistory, saves: list[SaveEvent]) -> None:
        """Adds the result of `measure` to a run."""
        for began_ns in self._unfinished_ns:
            # model.pt has looked like a whole save until optim.pt was opened.
            run.withdraw_save(began_ns)
        for save in saves:
            at = run.position(save.began_ns) - 1
            if save.began_ns in self._last_ns and at >= 0 and (known := run.saves[at]).count == 1:
                later_ns = (other.began_ns for other, _ in self._measured)
                if any(save.ended_ns < began_ns <= known.ended_ns for began_ns in later_ns):
                    # its last files have turned out to begin another save
                    run.saves[at] = save.with_facts_of(known)
            run.add_save(save)
        self._last_ns = [save.began_ns for save in saves[-2:]]


def _may_go_on(saves: list[Burst]) -> bool:
    """Returns whether the first save may get further files: its successor has not waited for it."""
    save, *later = saves
    if later[-1].began_ns - save.ended_ns > SETTLE_NS:
        return False
    return any(other.kind & save.kind and other.began_ns < save.ended_ns for other in later)


def _are_simultaneous(first: SaveEvent, second: SaveEvent) -> bool:
    is_alike = (first.is_broken, first.is_extra) == (second.is_broken, second.is_extra)
    return is_alike and second.is_same(replace(first, ended_ns=first.ended_ns + MIN_PAUSE_NS))


def _events_of(
    bursts: list[Burst], job: list[Write], writers: Writers, group_of: GroupOf
) -> Iterator[SaveEvent]:
    """Measures the saves of a job."""
    by_checkpoint = defaultdict(list)
    for write in under_final_names(job):
        if write.kind not in (Kind.DELETE, Kind.MOVE):
            by_checkpoint[_checkpoint_of(write.key, group_of)].append(write)
    counts = Counter(role for burst in bursts for role in burst.kind)
    before_ns = 0
    for burst in bursts:
        weights = [write for write in burst.large if not is_result(write.key)] or burst.large
        if max(counts[write.role] for write in weights) >= KEPT_SAVES:
            # An export may go into an old checkpoint.
            weights = [write for write in weights if counts[write.role] > 1]
        changes = {write for write in burst.writes if write.kind is Kind.DIRECTORY and write.source}
        changes.update(burst.files.values())
        for name in {_checkpoint_of(write.key, group_of) for write in weights} - {""}:
            own = by_checkpoint[name]
            changes.update(one for one in own if one.role not in burst.large_roles)
        changes.update(_openers(by_checkpoint[""], weights, before_ns))
        born_ns = min(writers[write.writer].born_ns for write in weights)
        began_ns, ended_ns = _period_of(weights, changes, before_ns or born_ns)
        files = burst.files | {
            write.key: write
            for write in changes
            if write.kind is Kind.FILE and began_ns <= write.began_ns <= ended_ns
        }
        usual = [write for write in weights if not is_best_copy(write.key, group_of)]
        steps = (step_of(write.key, group_of) for write in weights)
        last = max(files.values(), key=lambda write: (write.ended_ns, write.began_ns))
        yield SaveEvent(
            began_ns,
            ended_ns,
            busy_ns=ended_ns - began_ns,
            size=sum(write.size for write in files.values()),
            files=len(files),
            born_ns=born_ns,
            step=next((step for step in steps if step is not None), None),
            is_extra=not usual,
            is_broken=any(one.is_open and writers[one.writer].has_died for one in usual),
            is_open_ended=last in weights and not last.source,
        )
        before_ns = ended_ns if usual else before_ns


def _openers(writes: list[Write], weights: list[Write], before_ns: int) -> Iterator[Write]:
    """Yields the changes outside of known checkpoints that may begin a save: mkdir snap5/, or state.json."""
    first = weights[0]
    between = [write for write in writes if before_ns < write.began_ns < first.began_ns]
    counts = Counter(write.role for write in between)
    for write in between:
        if write.kind is Kind.DIRECTORY:
            is_new = write.source or "#" in role_of(write.key.split("/")[-2])
            if is_new and first.key.startswith(write.key) and not jobs_in(write.key.split("/")[-2]):
                yield write
        elif counts[write.role] == 1 and not write.is_data and is_named_like_state(write.key):
            yield write


def _checkpoint_of(key: str, group_of: GroupOf) -> str:
    return group.name if (group := group_of(key)) else ""


def _may_end_save(change: Write) -> bool:
    """Returns True for a rename, `done` or meta.json. After a pause, eval.json or fid.txt follows other work."""
    name = change.key.rpartition("/")[2]
    has_text = change.size > 0 or change.is_open
    is_small_text = change.kind is Kind.FILE and has_text and not change.is_data
    is_marker = "." not in name or "meta" in name or bool(FINAL_MARKERS.fullmatch(name))
    return not is_result(name) and (not is_small_text or is_marker or is_named_like_state(name))


def _period_of(weights: list[Write], changes: Iterable[Write], before_ns: int) -> Period:
    """Returns the time of a save. Its job has trained since *before_ns*."""
    first_ns = began_ns = min(write.began_ns for write in weights)
    ended_ns = max(write.ended_ns for write in weights)
    for change in sorted(changes, key=lambda write: write.began_ns):
        if change.began_ns < first_ns:
            # The job makes step_5/, and then gathers its weights. But epoch_5/ may be made before that epoch.
            wait_ns = 0 if is_result(change.key) else change.began_ns - before_ns
            if first_ns - change.began_ns <= max(MIN_PAUSE_NS, wait_ns):
                began_ns = min(began_ns, change.began_ns)
        else:
            wait_ns = SETTLE_NS if _may_end_save(change) else SECOND_NS
            if (change.began_ns if change.is_data else change.ended_ns) - ended_ns <= wait_ns:
                ended_ns = max(ended_ns, change.ended_ns)
    return began_ns, max(began_ns, ended_ns)
