"""Divides the changes of one job into its saves. Pure.

Invariants:
- A save begins when the job repeats itself: it writes a large file again, or begins the next numbered checkpoint.
  Pauses only choose the exact place, so a slow rank divides no save, and saves without pauses stay apart.
- A file that is renamed into place counts under its final name, from the rename on. Until then it is in no save.
- Small files that come well after the weights, or that also change between saves, are in no save.
"""

import enum
import functools
import itertools
import math
import posixpath
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from fs.checkpoints.completeness import covers, objection
from fs.checkpoints.kinds import SMALL_BYTES
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import Group, has_temporary, is_best, is_staged
from fs.checkpoints.records import replace
from fs.checkpoints.vocabulary import is_result, is_tracker
from fs.writers.locks import without_locks
from fs.writers.writes import SECOND_NS, GroupOf, Kind, Write, WriterId, role_in_job

MIN_PAUSE_NS = SECOND_NS // 4  # between two saves under unknown numbered names
# between two slots such as a.pt and b.pt: at least this long, and this share of the pause before the first one
MIN_TURN_NS, TURN_SHARE = 10 * SECOND_NS, 0.75
COUNTS_CACHED = 64
_NUMBER = re.compile(r"\d+")


class EndedBy(enum.Enum):
    """How the end of a save is known."""

    COMMIT = enum.auto()  # by the file that `commit` names
    MARKER = enum.auto()  # by a framework's tracker or final marker
    GUESS = enum.auto()  # by repetitions and pauses


@dataclass(eq=False)
class Burst:
    """The changes of one save, in their order. *large_roles*: those of the job's weights.

    *ends*: the keys of the files that have ended a declared save (fs.writers.declared).
    *followers*: those of its changes that only follow it, such as a best.pt or a rotation.
    """

    writes: list[Write]
    large_roles: Collection[str]
    ended_by: EndedBy = EndedBy.GUESS
    ends: Collection[str] = ()
    followers: Collection[Write] = ()

    @functools.cached_property
    def own(self) -> list[Write]:
        """Its changes without those that only follow it."""
        return [write for write in self.writes if write not in self.followers] or self.writes

    @functools.cached_property
    def after_commit(self) -> set[str]:
        """The roles that only its followers have."""
        return {write.role for write in self.followers} - {write.role for write in self.own}

    @property
    def is_committed(self) -> bool | None:
        """Whether it has the file that ends it; None if its end is guessed."""
        return None if self.ended_by is EndedBy.GUESS else bool(self.ends)

    @functools.cached_property
    def files(self) -> dict[str, Write]:
        """The files and links that it leaves, by key."""
        files = {}
        for write in self.writes:
            if write.kind in (Kind.FILE, Kind.LINK):
                files[write.key] = write
            elif write.kind is not Kind.DIRECTORY:
                files.pop(write.source or write.key, None)
        return files

    @functools.cached_property
    def large(self) -> list[Write]:
        return [write for write in self.files.values() if write.role in self.large_roles]

    @functools.cached_property
    def kind(self) -> set[str]:
        """The roles of its weights. Saves without one in common are no successors of each other."""
        return {write.role for write in self.large}

    @functools.cached_property
    def ending(self) -> set[str]:
        """The keys of the small files after its weights, such as `latest`."""
        weights_ns = [write.ended_ns for write in self.large if not is_best(write.key)]
        ended_ns = max(weights_ns, default=math.inf)
        small = (one for one in self.files.values() if one.role not in self.large_roles)
        return {one.key for one in small if one.began_ns >= ended_ns and not is_result(one.key)}

    @functools.cached_property
    def longest_pause_ns(self) -> int:
        """The longest time between two of its own changes."""
        own = self.own
        ends_ns = itertools.accumulate((write.ended_ns for write in own), max)
        return max(
            (one.began_ns - ns for ns, one in zip(ends_ns, own[1:], strict=False)), default=0
        )

    @functools.cached_property
    def began_ns(self) -> int:
        return min(write.began_ns for write in self.writes)

    @functools.cached_property
    def ended_ns(self) -> int:
        return max(write.ended_ns for write in self.writes)


def saves_of(writes: Iterable[Write], group_of: GroupOf, loaded: Iterable[str] = ()) -> list[Burst]:
    """Returns the saves of a job, the oldest first. *loaded*: the keys of weights that it has read."""
    final = under_final_names(writes := list(writes))
    staged = {role_in_job(one.source) for one in final if one.source and one.is_data}
    files = (one for one in writes if staged and one.kind is Kind.FILE)
    staged_ns = max((one.began_ns for one in files if one.role in staged), default=0)
    return _Divider(final, group_of, set(map(role_in_job, loaded)), staged_ns).divide()


def changes_in_saves(
    writes: Iterable[Write], group_of: GroupOf, loaded: Iterable[str]
) -> tuple[list[Write], set[str]]:
    """Returns the changes of a job without those of its outputs and status files, and the roles of its weights."""
    divider = _Divider(under_final_names(writes), group_of, set(map(role_in_job, loaded)))
    return divider._writes, divider._large_roles


def count_saves(writes: Iterable[Write], group_of: GroupOf) -> int:
    """Returns the number of saves. Each series asks for that of each child of its launcher, so it is cached."""
    final = tuple(under_final_names(writes))
    return _count_saves(final, frozenset((write.key, group_of(write.key)) for write in final))


@functools.lru_cache(COUNTS_CACHED)
def _count_saves(writes: tuple[Write, ...], groups: frozenset[tuple[str, Group | None]]) -> int:
    return len(_Divider(list(writes), dict(groups).get, set()).divide())


def under_final_names(writes: Iterable[Write]) -> list[Write]:
    """Turns "write model.tmp, rename it to model.pt" into one write of model.pt. Drops unfinished ones and locks."""
    placed: dict[int, Write] = {}
    positions: dict[str, int] = {}
    staged: dict[str, str] = {}  # one key for each role
    counter = itertools.count()
    for write in sorted(writes, key=lambda write: write.began_ns):
        keys = [write.source] if write.source in positions else []
        if write.source.endswith("/"):
            keys = [key for key in positions if key.startswith(write.source)]
        moved = [positions.pop(key) for key in keys]
        results = [write]
        if _is_staging(write, [placed[position] for position in moved]):
            staged.update((role_in_job(key), key) for key in keys)
            results = [_renamed(placed.pop(position), write) for position in sorted(moved)]
        for result in results:
            placed[position := next(counter)] = result
            positions[result.key] = position
            if result.kind in (Kind.DELETE, Kind.MOVE):
                del positions[result.key]
    shapes = Counter(map(name_shape, staged.values()))
    roles = Counter(write.role for write in placed.values())

    def is_unfinished(write: Write) -> bool:
        is_random = roles[write.role] == 1 and shapes[name_shape(write.key)] > 1
        return is_staged(write.key) or (not write.source and (write.role in staged or is_random))

    return without_locks(
        [write for write in placed.values() if write.kind is Kind.MOVE or not is_unfinished(write)]
    )


def lock_roles(writes: Collection[Write]) -> set[str]:
    """Returns the roles that a job sets and removes as locks (fs.writers.locks)."""
    roles = {one.role for one in writes if one.kind is Kind.DELETE and not is_staged(one.key)}
    return roles and roles - {write.role for write in under_final_names(writes)}


def outlasts_saves(write: Write, writes: Sequence[Write], group_of: GroupOf) -> bool:
    """Returns whether a file has stayed open while its process began two saves, or one long after it: traj_0.xtc."""
    if write.kind is not Kind.FILE or group_of(write.key):
        return False
    until_ns = math.inf if write.is_open else write.ended_ns
    if until_ns - write.began_ns < SECOND_NS:
        return False
    firsts: dict[tuple[WriterId, str], Write] = {}
    for other in writes:
        if not (write.began_ns < other.began_ns < until_ns and other.is_data):
            continue
        if other.role == write.role:
            if firsts:
                return False  # the next save has such a file too, so a descriptor has leaked
            continue
        first = firsts.setdefault((other.writer, other.role), other)
        if first is not other and not first.is_open:
            old, new = group_of(first.key), group_of(other.key)
            has_paused = other.began_ns - first.ended_ns > SECOND_NS
            if first.key == other.key or (old.name != new.name if old and new else has_paused):
                # The next save may be about to write it again.
                return not any(
                    one.role == write.role
                    and 0 <= one.began_ns - other.began_ns < SECOND_NS
                    and one.began_ns < until_ns
                    for one in writes
                )
    if not (write.is_open and firsts):
        return False
    is_early = min(one.began_ns for one in firsts.values()) - write.began_ns > MIN_TURN_NS
    return is_early and all(one.is_open for one in writes if one.role == write.role)


def name_shape(key: str) -> tuple[str, str, int]:
    """Returns what the random names of mkstemp have in common: step_4/tmpk2x_qz7w and step_5/tmpw9rjj0ly."""
    directory, name = posixpath.split(key)
    return role_in_job(directory), name[:3], len(name)


def _is_staging(move: Write, moved: Sequence[Write]) -> bool:
    """Returns whether a rename finishes a save. That of last.pt to previous.pt begins the next one."""
    leaves_temporary = has_temporary(move.source) and not has_temporary(move.key)
    if not moved or leaves_temporary or is_staged(move.source):
        return bool(moved)
    if is_tracker(move.source.rstrip("/")) and len(move.source) < len(move.key):
        return False
    ended_ns = max(write.ended_ns for write in moved)
    return move.began_ns - ended_ns <= _margin_ns(moved) and not any(
        write.source for write in moved
    )


def _renamed(write: Write, move: Write) -> Write:
    return replace(
        write,
        key=move.key + write.key.removeprefix(move.source),
        source=write.key,
        ended_ns=max(write.ended_ns, move.ended_ns),
        replaced_ns=move.replaced_ns if write.key == move.source else None,
    )


def _margin_ns(writes: Sequence[Write]) -> int:
    """Returns how far from some writes another one still belongs to them."""
    length_ns = max(write.ended_ns for write in writes) - min(write.began_ns for write in writes)
    return max(SECOND_NS, length_ns)


class _Divider:
    """*staged_ns*: when the job has last begun weights under their usual temporary name."""

    def __init__(
        self, writes: list[Write], group_of: GroupOf, loaded_roles: set[str], staged_ns: int = 0
    ) -> None:
        self._staged_ns = staged_ns
        self._groups = {write.key: group_of(write.key) for write in writes}
        self._loaded_roles = loaded_roles
        # Ranks take turns, so only the saves of its own process show that a file is an output.
        by_writer = defaultdict(list)
        for write in writes:
            by_writer[write.writer].append(write)
        writes = [
            one
            for one in writes
            if not outlasts_saves(one, by_writer[one.writer], self._groups.get)
        ]
        self._large_roles = self._find_large_roles(writes)
        self._writes = self._without_bystanders(writes)
        self._pauses_ns: dict[Write, int] = {}  # before each write
        busy_ns = self._writes[0].began_ns if self._writes else 0
        for write in self._writes:
            self._pauses_ns[write] = max(0, write.began_ns - busy_ns)
            busy_ns = max(busy_ns, write.ended_ns)

    def divide(self) -> list[Burst]:
        large = list(filter(self._is_large, self._writes))
        rounds = self._rounds(large)
        turns = self._turns_beside_best(large) or _in_turns(rounds)
        rounds = turns or rounds
        self._add_small_writes(rounds)
        saves = []
        for position, writes in enumerate(rounds):
            others = [*rounds[:position][-2:], *rounds[position + 1 : -1]][:2]
            if turns:  # a slot is unlike its neighbours
                others = [self._first_like(writes, rounds)]
            saves += self._without_extras(writes, others or rounds[position + 1 :])
        bursts: list[Burst] = []
        for writes in saves:
            before = bursts[-1].large if bursts else []
            bursts.append(Burst(self._without_results(writes, before), self._large_roles))
        return sorted(bursts, key=lambda burst: burst.began_ns)

    # kinds of files

    def _find_large_roles(self, writes: list[Write]) -> set[str]:
        """Returns the roles of the weights. Beside large files, a small rng.pt is none."""
        files = [write for write in writes if write.kind is Kind.FILE]
        data = [write for write in files if write.is_data]
        large = {write.role for write in data if write.size > SMALL_BYTES}
        closed = {write.role for write in files if not write.is_open}
        unmeasured = {write.role for write in data} - closed
        if large:
            return large | unmeasured
        known = {write.role for write in data} | self._loaded_roles
        return known or {write.role for write in files if self._groups[write.key]}

    def _is_large(self, write: Write) -> bool:
        return write.kind is Kind.FILE and write.role in self._large_roles

    def _checkpoint(self, write: Write) -> str:
        """Returns the named checkpoint that a change adds to, or ""."""
        group = self._groups[write.key]
        return group.name if group and write.kind not in (Kind.DELETE, Kind.MOVE) else ""

    def _without_bystanders(self, writes: list[Write]) -> list[Write]:
        """Drops status.json, which changes between saves, and metrics.db, which stays open across them."""
        repeats: Counter[str] = Counter()
        since_weights: dict[str, int] = {}
        for write in writes:
            if self._is_large(write):
                since_weights = {}
            elif write.kind is Kind.FILE:
                first_ns = since_weights.setdefault(write.key, write.began_ns)
                repeats[write.key] += write.began_ns - first_ns > MIN_PAUSE_NS
        counts = Counter(write.role for write in writes)
        large = list(filter(self._is_large, writes))

        def is_lasting(write: Write) -> bool:
            if (
                counts[write.role] > 1
                or self._checkpoint(write)
                or write.role in self._loaded_roles
            ):
                return False
            if write.is_open and write.replaced_ns is not None:
                # a restarted job may have died in its first `latest`
                return any(other.began_ns > write.began_ns for other in large)
            if write.is_open or write.ended_ns - write.began_ns < SECOND_NS:
                return write.is_open
            return sum(write.began_ns < other.began_ns < write.ended_ns for other in large) > 1

        return [write for write in writes if repeats[write.key] < 2 and not is_lasting(write)]

    # rounds: from one repetition to the next

    def _rounds(self, large: list[Write]) -> list[list[Write]]:
        """Groups the large files. One of an earlier checkpoint joins that, because saves can overlap."""
        next_steps, usual_pauses_ns = self._next_steps(large), self._usual_pauses_ns()
        rounds: list[dict[str, Write]] = [{}]
        by_checkpoint: dict[str, dict[str, Write]] = {}
        last_of_series: dict[str, Write] = {}
        for write in large:
            group, current = self._groups[write.key], rounds[-1]
            own = by_checkpoint.get(group.name) if group else None
            if own is not None and write.key not in own:
                own[write.key] = write
                continue
            repeated = current.get(write.key) or next_steps.get(write)
            repeated = repeated or (last_of_series.get(group.series) if group else None)
            if repeated is not None and current.get(repeated.key) is repeated:
                early = self._early_part(list(current.values()), repeated, write, usual_pauses_ns)
                rounds.append({moved.key: current.pop(moved.key) for moved in early})
                by_checkpoint |= dict.fromkeys(map(self._checkpoint, early), rounds[-1])
            rounds[-1][write.key] = write
            if group:
                by_checkpoint[group.name], last_of_series[group.series] = rounds[-1], write
        return [list(files.values()) for files in rounds if files]

    def _turns_beside_best(self, large: list[Write]) -> list[list[Write]]:
        """Returns the saves of a job that overwrites slots in turns, and adds a best.pt to some of them; or none."""
        if not (best := [write for write in large if is_best(write.key)]):
            return []
        slots = _in_turns(self._rounds([write for write in large if not is_best(write.key)]))
        for write in best if slots else ():
            nearest = min(slots, key=functools.partial(_distance_ns, write))
            if _distance_ns(write, nearest) >= MIN_TURN_NS:
                return []  # it fills a pause, which may be one inside a save
            nearest.append(write)
        return slots

    def _next_steps(self, large: list[Write]) -> dict[Write, Write]:
        """Returns the predecessor of each file under an unknown name that has a higher step: 5/a0.pt after 4/a1.pt."""
        trails: defaultdict[tuple[WriterId, str], list[Write]] = defaultdict(list)
        rewritten = {write.key for write in large if write.replaced_ns is not None}
        rewritten |= {
            key for key, count in Counter(write.key for write in large).items() if count > 1
        }
        for write in large:
            if not self._groups[write.key]:
                trails[write.writer, write.role].append(write)
        steps: dict[Write, Write] = {}
        for trail in trails.values():
            rows = [list(map(int, _NUMBER.findall(write.key))) for write in trail]
            # the numbers of shards, and metrics, also fall
            rising = [
                column for column in zip(*rows, strict=False) if list(column) == sorted(column)
            ]
            for position, (old, new) in enumerate(itertools.pairwise(trail)):
                has_risen = any(column[position] < column[position + 1] for column in rising)
                has_paused = new.began_ns - old.ended_ns >= MIN_PAUSE_NS
                # 5/model.pt may follow 4/model.pt at once, as when a handler of SIGTERM saves.
                is_step = (
                    has_paused or old in steps or (new.is_open and is_named_like_state(new.key))
                )
                if has_risen and is_step and new.key not in rewritten:
                    steps[new] = old
        return steps

    def _usual_pauses_ns(self) -> dict[str, int]:
        """Returns the usual pause before the large files of each role, or before the small ones that lead to them."""
        pauses_ns, longest_ns = defaultdict(list), 0
        before: Write | None = None
        for write in self._writes:
            longest_ns = max(longest_ns, self._pauses_ns[write])
            if self._is_large(write):
                if before is not None and before.role != write.role:
                    pauses_ns[write.role].append(longest_ns)
                before, longest_ns = write, 0
        return {role: statistics.median_low(lengths) for role, lengths in pauses_ns.items()}

    def _early_part(
        self, files: list[Write], repeated: Write, write: Write, usual_pauses_ns: dict[str, int]
    ) -> list[Write]:
        """Returns the last files of a round that begin the next one, as a first best.pt just before last.pt does."""
        ends_ns = list(itertools.accumulate((file.ended_ns for file in files), max))
        least_ns = max(MIN_PAUSE_NS, 2 * (write.began_ns - ends_ns[-1]))
        start, first = len(files), files.index(repeated)
        seen = {""}
        for position, file in enumerate(files):
            pause_ns = file.began_ns - ends_ns[position - 1]
            pause_ns = min(pause_ns, usual_pauses_ns.get(file.role, 0))
            name = self._checkpoint(file) or file.role
            if position > first and name not in seen and pause_ns > least_ns:
                start, least_ns = position, pause_ns
            seen.add(name)
        return files[start:]

    def _add_small_writes(self, rounds: list[list[Write]]) -> None:
        """Gives all other changes to the round of their checkpoint, or to that on their side of the longest pause."""
        round_of = {write: writes for writes in rounds for write in writes}
        by_checkpoint: dict[str, list[Write]] = {}
        before: list[Write] = []
        between: list[Write] = []
        last_of_role: dict[str, Write] = {}
        for write in self._writes:
            if write not in round_of:
                between.append(write)
                continue
            after, alike = round_of[write], last_of_role.get(write.role)
            last_of_role[write.role] = write
            pauses_ns = [self._pauses_ns[change] for change in (*between, write)]
            cut = pauses_ns.index(max(pauses_ns)) if before else 0
            if self._checkpoint(write):
                by_checkpoint.setdefault(self._checkpoint(write), after)
            for position, change in enumerate(between):
                is_after = position >= cut and not (before and self._ends_a_save(change))
                is_after = is_after and not (alike and _is_numbered_like(change, alike, write))
                by_checkpoint.get(self._checkpoint(change), after if is_after else before).append(
                    change
                )
            before, between = after, []
        order = {write: position for position, write in enumerate(self._writes)}
        for writes in rounds:
            writes.sort(key=order.__getitem__)
        cut = self._start_of_next(rounds, between, by_checkpoint.keys())
        for change in between[:cut]:
            by_checkpoint.get(self._checkpoint(change), before).append(change)
        if between[cut:]:
            rounds.append(between[cut:])

    def _ends_a_save(self, write: Write) -> bool:
        """Returns whether a change sets a pointer such as `latest` in a job with named checkpoints."""
        is_written = write.kind in (Kind.FILE, Kind.LINK)
        return is_written and is_tracker(write.key) and any(self._groups.values())

    def _start_of_next(
        self, rounds: list[list[Write]], tail: list[Write], checkpoints: Collection[str]
    ) -> int:
        """Returns where a save without weights begins among the last changes: as the saves before it began."""
        if not rounds:
            return 0
        openings = [
            list(itertools.takewhile(lambda write: not self._is_large(write), writes))
            for writes in map(self._without_results, rounds[1:][-2:] or rounds)
        ]
        usual = set.intersection(*({(one.kind, one.role) for one in writes} for writes in openings))
        weights = filter(self._is_large, rounds[-1])
        series = {group.series for write in weights if (group := self._groups[write.key])}
        removes_first = len(rounds) < 2 or any(removes(one, rounds[-2]) for one in openings[-1])
        for position, write in enumerate(tail):
            group, is_usual = self._groups[write.key], (write.kind, write.role) in usual
            if write.kind in (Kind.DELETE, Kind.MOVE):
                # A second save has no usual opening yet: rm -r step_1, and then step_2.tmp/model.pt.
                is_usual |= len(rounds) == 1 and write.began_ns < self._staged_ns
                is_start = (
                    is_usual and removes_first and removes(write, itertools.chain(rounds[-1], tail))
                )
            elif group is not None:
                is_start = group.series in series and group.name not in checkpoints
            else:
                has_begun = write.began_ns < self._staged_ns and is_named_like_state(write.key)
                has_begun = write.kind is Kind.DIRECTORY or (has_begun and not is_result(write.key))
                is_start = is_usual and (len(rounds) > 1 or has_begun)
            if is_start:
                return self._with_removal(tail, position, rounds[-1])
        return len(tail)

    def _with_removal(self, tail: list[Write], start: int, save: list[Write]) -> int:
        """Moves the start of a save back if the job has just removed the *save* before: rm -r step_1, mkdir step_2."""
        first = start
        while (
            first
            and tail[first - 1].kind is Kind.DELETE
            and self._pauses_ns[tail[first]] < SECOND_NS
        ):
            first -= 1
        return first if any(removes(write, save) for write in tail[first:start]) else start

    # saves

    def _first_like(self, writes: list[Write], rounds: list[list[Write]]) -> list[Write]:
        """Returns the first round with some of the same weights, which may be that of *writes*."""
        keys = {one.key for one in writes if self._is_large(one) and not is_best(one.key)}
        return next((other for other in rounds if any(one.key in keys for one in other)), writes)

    def _without_extras(self, writes: list[Write], others: list[list[Write]]) -> list[list[Write]]:
        """Splits off large files that come at a time of their own, and that *others* rounds lack: an export."""
        parts: list[list[Write]] = [[]]
        for write in writes:
            pause_ns = self._pauses_ns[write]
            if parts[-1] and pause_ns > SECOND_NS and pause_ns > _margin_ns(parts[-1]):
                parts.append([])
            parts[-1].append(write)
        counts = [
            Counter(write.role for write in other if self._is_large(write)) for other in others
        ]
        seen: Counter[str] = Counter()
        usual: list[Write] = []
        saves = [usual]
        for part in parts:
            large = list(filter(self._is_large, part))
            save = next((save for save in saves if self._continues(save, large)), None)
            if others:
                is_usual = any(
                    all(count[one.role] > seen[one.role] for count in counts) for one in large
                )
            else:
                is_usual = any(write.role in self._loaded_roles for write in large)
            seen.update(write.role for write in large)
            if save is not None:
                save += part
            elif is_usual or not large:
                usual += part
            else:
                saves.append(part)
        if len(saves) > 1 and not any(map(self._is_large, usual)):
            return [*saves[1:-1], sorted(saves[-1] + usual, key=lambda write: write.began_ns)]
        return saves

    def _continues(self, save: list[Write], large: list[Write]) -> bool:
        """Returns whether late files belong to the same checkpoint as a save, or come from another of its ranks."""
        checkpoints = set(map(self._checkpoint, filter(self._is_large, save))) - {""}
        roles, writers = {write.role for write in save}, {write.writer for write in save}
        return any(
            self._checkpoint(write) in checkpoints
            or (write.role in roles and write.writer not in writers)
            for write in large
        )

    def _without_results(self, writes: list[Write], before: Sequence[Write] = ()) -> list[Write]:
        """Drops the small changes long before or after the weights: the results of a validation.

        *before*: the weights of the save before. They show how long an interrupted save would have taken.
        """
        large = list(filter(self._is_large, writes))
        if not large:
            began_ns = writes[-1].began_ns - SECOND_NS
            return [one for one in writes if one.ended_ns >= began_ns or self._is_preparing(one)]
        margin_ns = _margin_ns(large)
        since_ns = min(write.began_ns for write in large) - max(
            margin_ns, _margin_ns(before or large)
        )
        until_ns = max(write.ended_ns for write in large) + margin_ns
        # The directory of a first save may be that of the whole run.
        homes = tuple(one.key for one in writes if before and _makes_home(one, large[0]))
        kept: list[Write] = []
        lacks_last_file: bool | None = None
        for write in writes:
            # a small file that stays open is filled by later work
            is_small = write.kind is Kind.FILE and not self._is_large(write)
            is_late = (write.ended_ns if is_small else write.began_ns) > until_ns
            if is_late and lacks_last_file is None:
                lacks_last_file = bool(objection(one.key for one in kept if one.kind is Kind.FILE))
            if write.ended_ns < since_ns:
                is_inside = write.key.startswith(homes) and not is_result(write.key)
                is_kept = is_inside or self._is_preparing(write)
            else:
                is_kept = not is_late or lacks_last_file or self._ends_a_save(write)
            if is_kept:
                kept.append(write)
                lacks_last_file = None
        return kept

    def _is_preparing(self, write: Write) -> bool:
        """Returns whether a change belongs to a save however early it comes: mkdir step_5, or rm last.pt."""
        if write.kind in (Kind.DELETE, Kind.MOVE):
            is_large = role_in_job(write.source or write.key) in self._large_roles
            return is_large or (write.kind is Kind.DELETE and self._groups[write.key] is not None)
        return bool(self._checkpoint(write))


def _makes_home(change: Write, weights: Write) -> bool:
    """Returns whether a change makes the numbered directory of some weights, such as v2/."""
    is_above = change.kind is Kind.DIRECTORY and weights.key.startswith(change.key)
    return is_above and _NUMBER.search(change.key.split("/")[-2]) is not None


def _is_numbered_like(change: Write, earlier: Write, later: Write) -> bool:
    """Returns whether a small file has the numbers of the weights before it: text_3.idx before text_6.bin."""
    own, old, new = (_NUMBER.findall(write.key) for write in (change, earlier, later))
    return change.kind is Kind.FILE and bool(own) and own == old != new


def _in_turns(rounds: list[list[Write]]) -> list[list[Write]]:
    """Returns the saves of a job that overwrites equal slots in turns: a.pt, b.pt, a.pt, at even intervals; or none."""
    if len(rounds) < 2 or rounds[-1][0].replaced_ns is None:
        return []
    turn_ns = statistics.median_low(
        new[0].began_ns - max(write.ended_ns for write in old)
        for old, new in itertools.pairwise(rounds)
    )
    divided = [between_pauses(files, max(MIN_TURN_NS, TURN_SHARE * turn_ns)) for files in rounds]
    first, *others = max(divided[:-1], key=len)
    if others and all(are_equal(first, other) for other in others):
        return [slot for slots in divided for slot in slots]
    return []


def _distance_ns(write: Write, others: list[Write]) -> int:
    return min(max(write.began_ns - one.ended_ns, one.began_ns - write.ended_ns) for one in others)


def between_pauses(writes: list[Write], pause_ns: float) -> list[list[Write]]:
    parts, busy_ns = [[writes[0]]], writes[0].ended_ns
    for write in writes[1:]:
        if write.began_ns - busy_ns >= pause_ns:
            parts.append([])
        parts[-1].append(write)
        busy_ns = max(busy_ns, write.ended_ns)
    return parts


def are_equal(slot: list[Write], other: list[Write]) -> bool:
    """Returns whether the same processes have written files of the same sizes. A slow rank is no slot."""
    sizes, other_sizes = [write.size for write in slot], [write.size for write in other]
    is_alike = covers(sizes, other_sizes) and covers(other_sizes, sizes)
    return is_alike and {write.writer for write in slot} == {write.writer for write in other}


def removes(write: Write, save: Iterable[Write]) -> bool:
    """Returns whether a change takes its name from a file of a save."""
    if write.kind not in (Kind.DELETE, Kind.MOVE):
        return False
    key = write.source or write.key
    files = (file.key for file in save if file.kind is Kind.FILE)
    return any(name == key or (key.endswith("/") and name.startswith(key)) for name in files)
