"""Learns which unknown numbered names are the saves of a job. Pure.

Shards of a data set, outputs and the runs of a sweep are numbered too, and are written in the same rhythm. So a rhythm
alone teaches nothing.

Invariants:
- A stem (`run/G_#`) is a series when its third save in a row begins, with rising numbers, and with two signs: the job
  deletes old saves; it rewrites a tracker; the numbers rise by a constant stride above 1; a word names the state of a
  job; a file has the suffix of a model. A directory needs signs that a run does not have.
- Unless the job deletes old saves, the first two must be alike, and each must end before the next begins.
- Stems that were written together in both saves are one series. A series never loses a stem.
- A name that says data, rank or run is never learned. In doubt, nothing is learned.
"""

import functools
import itertools
import posixpath
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from fs.checkpoints.completeness import role_of
from fs.checkpoints.names import (
    NAMES_CACHED,
    Group,
    Lessons,
    is_best,
    is_rank_directory,
    is_staged,
    readings,
    recognise,
    series_of_stems,
    stems_of,
    without_ranks,
)
from fs.checkpoints.records import SavedFile
from fs.checkpoints.save import SAME_WRITE_NS
from fs.checkpoints.vocabulary import is_log, is_tracker

SAVES, ROTATIONS = 3, 2
MAX_DIRECTORIES, MAX_STEMS, MAX_ROLES = 1000, 32, 16
MAX_SERIES_LENGTH = 1024
MAX_STEP = 10**9  # larger numbers are times
SIZE_TOLERANCE = 0.1

_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SAVE = re.compile(
    r"checkpoints?|ckpts?|chkpn?ts?|cpt|chk|snap(?:shot)?s?|save[ds]?|states?|updates?"
)
_STATE = re.compile(
    rf"{_SAVE.pattern}|models?|weights?|params?|net|network|opt|optim|optimi[sz]er|ema|lora|adapter"
    r"|policy|agent|actor|critic|generator|discriminator|keras|steps|iters"
)
_DATA = re.compile(
    r"(?:data|dataset|shard|part|partition|chunk|block|layer|expert|piece|slice|segment|batch|bucket|item|record"
    r"|cache|sample|example|image|img|frame|clip|token|label|target|id|input|output|out|result|pred|prediction"
    r"|logit|score|feat|feature|emb|embed|embedding|latent|act|activation|grad|gradient|rollout|traj|x|y)(?:e?s)?"
)
_PART = re.compile(r"(?:stage)?[-_\d#]*|encoder|decoder|teacher|student|gen|disc|g|d")
_RUNS = re.compile(r"runs|multirun|sweeps?|seeds|folds|trials|jobs|experiments")
_MODEL = re.compile(r".*\.(?:pth?|pth?\.tar|ckpt|safetensors|keras|h5|hdf5|msgpack|nemo|pdparams)")
# looked up by name, because a directory of data is too large to list
_TRACKERS = [
    word + rest
    for word in ("latest", "last")
    for rest in ("", ".txt", ".json", ".pt", ".pth", ".ckpt", "_checkpoint", "_checkpoint.txt")
]
_SHARD_OF_STEP = re.compile(r"(?<=\d)[-_.](?:shard|part)[-_=]?\d+")  # model_100_shard0.pt
_RESERVED = re.compile(r"[#*{},]")  # in the names of series


@dataclass
class _Sighting:
    """The files of one stem with the same numbers. *literal*: the stem of their most literal reading.

    *sizes*: of the largest data file of each role. *is_excluded*: their directory is a run, or is known by its files.
    """

    group: Group
    literal: str
    is_directory: bool
    first_ns: int
    last_ns: int
    sizes: dict[str, int] = field(default_factory=dict)
    has_model: bool = False
    is_excluded: bool = False

    def add(self, file: SavedFile) -> None:
        self.first_ns = min(self.first_ns, file.mtime_ns)
        self.last_ns = max(self.last_ns, file.mtime_ns)
        name = posixpath.basename(file.key)
        if self.is_directory:
            below = file.key.removeprefix(self.group.entry + "/")
            has_saves = file.is_data and (is_tracker(name) or recognise(below) is not None)
            is_named = any(map(_SAVE.fullmatch, _words(self.group.label)))
            self.is_excluded |= (has_saves or is_log(file.key)) and not is_named
        if file.is_data:
            self.has_model |= _MODEL.fullmatch(name) is not None and not _says_data(name)
            if (role := role_of(name)) in self.sizes or len(self.sizes) < MAX_ROLES:
                self.sizes[role] = max(file.size, self.sizes.get(role, 0))

    def is_like(self, other: _Sighting) -> bool:
        return self.sizes.keys() == other.sizes.keys() and all(
            abs(size - other.sizes[role]) <= size * SIZE_TOLERANCE
            for role, size in self.sizes.items()
        )


@dataclass
class _Trail:
    """The last saves of one stem, the oldest first. *watched*: early ones, which the job may delete."""

    saves: list[_Sighting] = field(default_factory=list)
    watched: list[Group] = field(default_factory=list)
    rotations: int = 0

    @property
    def is_rotated(self) -> bool:
        return self.rotations >= ROTATIONS

    @property
    def is_best_reading(self) -> bool:
        """Whether no more literal reading of the names has the same saves."""
        literals = {save.literal for save in self.saves}
        return len(literals) > 1 or self.saves[0].group.series in literals


class SeriesLearner:
    """Watches the files that change. *find*: returns the file or directory that has a key now."""

    def __init__(self, find: Callable[[str], SavedFile | None]) -> None:
        self._find = find
        self._trails: dict[str, dict[str, _Trail]] = {}  # by directory and stem, the last used last

    def observe(self, file: SavedFile, known: Lessons) -> list[str]:
        """Returns the lessons that a file shows: series, and stems that the job rotates. Some may be known."""
        if file.key.endswith("/") or is_staged(file.key) or not file.mtime_ns:
            return []
        # a log belongs to no checkpoint, but tells about the directories above it
        key = posixpath.dirname(file.key) + "/" if is_log(file.key) else file.key
        for groups in readings(key, known):
            name = posixpath.basename(groups[0].entry)
            if _says_data(name) or _says_data(groups[0].label) or _RESERVED.search(name):
                continue
            for group in groups:
                trails = _use(self._trails, posixpath.dirname(group.series), dict, MAX_DIRECTORIES)
                trail = _use(trails, group.series, _Trail, MAX_STEMS)
                save = self._add(trail, group, groups[-1].series, file)
                save.is_excluded |= group.entry in known.dcp
                lessons = self._lessons(trail, trails.values(), known.learned)
                if lessons or group.series in known.learned:
                    return lessons
        return []

    def _add(self, trail: _Trail, group: Group, literal: str, file: SavedFile) -> _Sighting:
        save = next((each for each in trail.saves if each.group.numbers == group.numbers), None)
        if save is None:
            if all(each.first_ns <= file.mtime_ns for each in trail.saves):
                self._note_rotation(trail, group)
            save = _Sighting(group, literal, group.entry != file.key, file.mtime_ns, file.mtime_ns)
            trail.saves.append(save)
        save.add(file)
        trail.saves = sorted(trail.saves, key=lambda each: each.first_ns)[-SAVES:]
        return save

    def _note_rotation(self, trail: _Trail, new: Group) -> None:
        if trail.watched and self._find(trail.watched[0].entry) is None:
            trail.rotations += trail.watched.pop(0).numbers < new.numbers
        if len(trail.watched) < ROTATIONS:
            trail.watched.append(new)

    def _lessons(
        self, trail: _Trail, beside: Iterable[_Trail], learned: Mapping[str, str]
    ) -> list[str]:
        """Returns the series of a trail if it has a new one, and its stem if the job rotates it."""
        stem = trail.saves[0].group.series
        rotated = [stem] if trail.is_rotated else []
        if _has_rhythm(trail):
            members = [each for each in beside if each is trail or _is_written_with(each, trail)]
            stems = {each.saves[0].group.series for each in members}
            stems |= {old for each in stems & learned.keys() for old in stems_of(learned[each])}
            series = series_of_stems(stems)
            if (
                not stems.issubset(stems_of(learned.get(stem, "")))
                and len(series) <= MAX_SERIES_LENGTH
                and _has_signs(trail, members, is_tracked=self._is_tracked(trail))
            ):
                return rotated if stems == {*rotated} else [series, *rotated]
        return rotated if stem in learned else []

    def _is_tracked(self, trail: _Trail) -> bool:
        """Returns whether a tracker beside the saves has changed since the second one began."""
        second = trail.saves[1]
        found = (self._find(posixpath.join(second.group.directory, name)) for name in _TRACKERS)
        return any(file.mtime_ns >= second.first_ns for file in found if file is not None)


def _use[T](table: dict[str, T], key: str, make: Callable[[], T], limit: int) -> T:
    """Returns an entry of a table, which is new if it is missing. Evicts the least recently used one."""
    table[key] = entry = table.pop(key) if key in table else make()
    if len(table) > limit:
        del table[next(iter(table))]
    return entry


def _has_rhythm(trail: _Trail) -> bool:
    """Returns whether a stem was written like saves: one after the other, with rising numbers."""
    saves, pairs = trail.saves, list(itertools.pairwise(trail.saves))
    if len(saves) < SAVES or not trail.is_best_reading or any(save.is_excluded for save in saves):
        return False
    if not saves[1].sizes or any(old.group.numbers >= new.group.numbers for old, new in pairs):
        return False
    if trail.is_rotated:
        return True
    is_counted = not _has_stride(saves)
    if is_counted and not any(saves[0].group.numbers):
        return False  # ranks begin at 0, so that needs one more save

    def least_pause_ns(save: _Sighting) -> int:
        """Ranks write at about the same time, and the runs of a sweep follow each other at once."""
        length_ns = save.last_ns - save.first_ns
        return max(length_ns, SAME_WRITE_NS) if is_counted else length_ns * save.is_directory

    has_pauses = all(new.first_ns - old.last_ns >= least_pause_ns(old) for old, new in pairs)
    return has_pauses and saves[0].is_like(saves[1])


def _has_stride(saves: Sequence[_Sighting]) -> bool:
    """Returns whether numbers rise like steps. Shards count by one, and job ids rise irregularly."""
    columns = zip(*(save.group.numbers for save in saves), strict=True)
    is_even = any(third - second == second - first > 1 for first, second, third in columns)
    return is_even and not _is_time(saves[0].group)


def _is_written_with(other: _Trail, trail: _Trail) -> bool:
    """Returns whether another stem was a part of the first two saves of a trail."""
    first, second, _ = trail.saves
    if not other.is_best_reading or is_best(other.saves[0].group.label) != is_best(
        first.group.label
    ):
        return False
    near_ns = max(SAME_WRITE_NS, (second.first_ns - first.first_ns) // 4)

    def is_part(part: _Sighting, save: _Sighting) -> bool:
        gap_ns = max(part.first_ns - save.last_ns, save.first_ns - part.last_ns)
        is_same = (part.group.numbers, part.group.last) == (save.group.numbers, save.group.last)
        return is_same and gap_ns <= near_ns and not part.is_excluded

    return any(
        is_part(old, first)
        and is_part(new, second)
        and max(old.first_ns, first.first_ns) <= min(new.first_ns, second.first_ns)
        for old, new in itertools.pairwise(other.saves)
    )


def _has_signs(trail: _Trail, members: Iterable[_Trail], *, is_tracked: bool) -> bool:
    """Returns whether the stems that are written together hold the state of a job, and no data or runs."""
    first, saves = trail.saves[0], [save for member in members for save in member.saves]
    words = [word for save in saves for word in _words(posixpath.basename(save.group.entry))]
    directory = posixpath.basename(first.group.directory)
    has_stride, has_model = _has_stride(trail.saves), any(save.has_model for save in saves)
    has_word = any(map(_STATE.fullmatch, words))
    roles = (role for save in saves for role in save.sizes)
    if _says_data(directory) and not (has_word or any(map(_says_state, roles))):
        return False
    if not first.is_directory:
        has_word |= any(map(_SAVE.fullmatch, _words(directory)))
    elif not has_word and any(map(_RUNS.fullmatch, _words(directory))):
        return False
    elif not trail.is_rotated:
        # runs hold models too, a sweep can have a stride (dim_128/), and `latest` can name the last run
        has_stride &= has_word or not words
        has_word = any(map(_SAVE.fullmatch, words))
        is_tracked &= not _is_time(first.group)
    return trail.is_rotated + is_tracked + has_stride + has_word + has_model >= 2


def _is_time(group: Group) -> bool:
    return len(group.numbers) > 2 or max(group.numbers) > MAX_STEP


def is_named_like_data(key: str) -> bool:
    """Returns whether the last two names say data, and not state: `shard_5.bin`, not `last/shard_5.bin`."""
    names = key.split("/")[-2:]
    return any(map(_says_data, names)) and not any(map(is_named_like_state, names))


def is_named_like_state(key: str) -> bool:
    """Returns whether the name of a file says that a job resumes from it: `optim.pt`, not `fid_stats.npz`."""
    name = key.rpartition("/")[2]
    return is_tracker(name) or (_says_state(name) and not _says_data(name))


@functools.lru_cache(4 * NAMES_CACHED)
def without_part(directory: str) -> str:
    """Returns the directory of a whole save: run for run/actor, run/rank1 and run/0, but not for run/lr_1."""
    above, _, name = directory.rpartition("/")
    if above and is_rank_directory(name.replace("#", "0")):
        return without_part(above)
    is_part = _PART.fullmatch(name.lower()) or _STATE.fullmatch(name.lower())
    return without_ranks(above if is_part and above else directory)


def _says_state(name: str) -> bool:
    return name.endswith(".pth") or any(map(_STATE.fullmatch, _words(name)))


def _says_data(name: str) -> bool:
    """Returns whether a name means data. Its last telling word decides: `embedding_model`, `model_outputs`."""
    words = _words(_SHARD_OF_STEP.sub("", name))
    telling = [word for word in words if _DATA.fullmatch(word) or _STATE.fullmatch(word)]
    return bool(telling) and _DATA.fullmatch(telling[-1]) is not None


def _words(name: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(name)]
