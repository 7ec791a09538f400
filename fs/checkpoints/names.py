"""Groups files into checkpoints, and checkpoints into series, by their names. Pure.

A key is a path from the top of the mount. The key of a directory ends in "/".

Invariants:
- A checkpoint is a directory with its contents, a single file, or several entries with the same words and numbers in
  their names: side by side (netG_epoch_5.pth, netD_epoch_5.pth) or in one directory for each rank.
- A directory that holds another step number is a run. Otherwise the outermost numbered directory is the checkpoint.
- Each seed or fold in a name (fold0_epoch_5.pt) has a series of its own, as if it were a directory.
- Logs, samples and names that await a rename belong to no checkpoint.
- A name that may be a run (sft_epoch3, snap7) is no checkpoint until the job has shown otherwise: see `Lessons`.
"""

import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from fs.checkpoints.frameworks import SIGNS, TRACKERS, WORDS
from fs.checkpoints.vocabulary import (
    LOG_NAME,
    SAVE_WORD,
    any_word,
    has_weights_suffix,
    holds_results,
)

ASIDE = ".ckptfs-aside"
NAMES_CACHED = 1024  # the names of directories occur in the keys of all their files


_TIMESTAMP = r"\d{4}-\d\d-\d\d(?:[-_T:.]\d+)*|\d{8}[-_T]\d{6}"
_NUMBERED = re.compile(rf"(?<![a-z])({WORDS.pattern})[-_=.]?({_TIMESTAMP}|\d+)", re.IGNORECASE)
_DIGITS = re.compile(r"\d+")
_LETTERS = re.compile(r"[a-z]+", re.IGNORECASE)
_LAST_NUMBER = re.compile(r"(.*?)(?<!\d)(\d++)(?:[-_][a-z]+)*(?:\.[a-z][a-z0-9]*)*", re.IGNORECASE)
_EPOCH_AND_STEP = re.compile(r"checkpoint_(\d+)_([1-9]\d\d+)(?=\.pt$|-)")  # fairseq; else a rank
_VERSION = re.compile(r"-v(\d+)(?=\.|$)")  # Lightning adds it if the name exists
_RANK_DIRECTORY = re.compile(r"(?:[a-z]+_)?rank[-_=]?\d+", re.IGNORECASE)
_RANK_SUFFIX = re.compile(r"[-_.](?:rank|shard|part)[-_=]?\d+", re.IGNORECASE)
_RANKS = re.compile(rf"{_RANK_SUFFIX.pattern}|^rank[-_=]?\d+[-_.]|-\d+-of-\d+", re.IGNORECASE)
_SUFFIXES = re.compile(r"(?:\.[a-z][a-z0-9]*)*$", re.IGNORECASE)
_METRIC = re.compile(r"\d+\.\d+(?:e-?\d+)?")
_NUMBER = re.compile(rf"{_METRIC.pattern}|\d+")
_STEP_AND_RANK = re.compile(r"\D*(\d{3,})[-_](\d+)\D*")
_RANK_NUMBER = re.compile(
    r"(?:rank|shard|part|-of|gpu|node|worker|process|(?<![a-z])[dmpt]p)[-_=]?\d|/[-_.]\d",
    re.IGNORECASE,
)
_NAMED_RANK = re.compile(rf"(?:{_RANK_NUMBER.pattern})\d*", re.IGNORECASE)
_BEST = any_word("best")
# avg_loss=0.3 and avg_reward_21.5 are metrics
_AVERAGE = any_word(r"(?:avg|averaged?|swa|soup|merged)(?![a-z_-]*(?:=|loss|acc|reward|\d+\.\d))")
_JOB = re.compile(r"(?<![a-z])(?:seed|fold|trial|run|exp)[-_=]?\d+", re.IGNORECASE)
_SETTING = re.compile(
    r"(?<![a-z])(?:warmup|decay|acc?um[a-z]*|max|num|total)[-_]?(?:step|iter|epoch|batch)",
    re.IGNORECASE,
)
# these also occur in the names of runs
_ROUND, _BATCH = re.compile(r"ep|iter\d", re.IGNORECASE), any_word("batch|ba")
_NEUTRAL = any_word(
    "model|weights|state|saved?|snapshot|adapter|optim|optimizer|best|last|final|end|rank|v"
    "|val|valid|eval|train|loss|acc|accuracy|pt|pth"
)
_NOT_A_STEP = re.compile(
    r"(?<![a-z])(?:seed|run|fold|split|version|trial|job|exp|experiment|task|lr|bs|batch|temp"
    r"|rank|node|worker|process|gpu|shard|part|of)[-_=.]?(?:\d[-\d._e]*)?$|^__\d+_$",
    re.IGNORECASE,
)
_RUN_NAME = re.compile(r"[a-z]\w*[-_](?:[-\w]|\.\d)+", re.IGNORECASE)
_PLAIN_ENGLISH = any_word("temp|part|partial")
_STAGED = any_word("checkpoint|ckpt|model|weights|variables|state|save|best|last|latest|dir")
# 100.tmp, 100_tmp_4f2a and tmp_100, but no date and no 01_tmp_test
_BARE_STEP = re.compile(
    r"(?!\D*20\d\d[-_.]?(?:0[1-9]|1[0-2])[-_.]?(?:0[1-9]|[1-3]\d)(?!\d)|0\d(?:[-_][a-z]+){2,}$)"
    r"(?:\d+[-_.].*|[._]?te?mp[-_.]\d+)",
    re.IGNORECASE,
)
_TEMPORARY = re.compile(
    r"(?:.*[-_.])?tmp(?:[-_.].*)?|.*[-_.](?:part|partial|incomplete)(?:\.[a-z]+)*"
    r"|.*\.(?:temp|partial|incomplete)[-_.].*|.*\.(?:tmp|tempstate)[0-9a-f]+"
    r"|\.tmp[0-9a-z]{6}"  # safetensors
    # "temp" with a short number is a temperature
    r"|[._]?temp(?:[-_.]\D.*)?|.*[-_.]temp(?:_[0-9a-f]{8,})?(?:\.[a-z]+)*|.*~|\..*\.sw.",
    re.IGNORECASE,
)
_OF_RSYNC = re.compile(r"\.(.+)\.(?!backup|sha\d{3}|md5sum)[0-9A-Za-z]{6}")  # .model.pt.Ab3dE1


class _Match(Protocol):
    def span(self, group: int | str, /) -> tuple[int, int]: ...


class GroupPattern(Protocol):
    """The regular expression in the `group` of a rule (fs.policy.group_pattern)."""

    @property
    def groups(self) -> int: ...

    @property
    def groupindex(self) -> Mapping[str, int]: ...

    def search(self, text: str, /) -> _Match | None: ...


class Group(NamedTuple):
    """The checkpoint that a key belongs to. All fields but *entry* are equal for all its keys.

    series: "run/step_#", or "run/rank_#/step_#"
    name: "run/step_30"; it identifies the checkpoint, but need not exist as a path
    directory: its parent directory, above any rank directory; "" at the top
    last: the last step number, as written
    label: the name without any directory
    numbers: its position in the series
    entry: the path of the numbered file or directory that the key is or lies in
    """

    series: str
    name: str
    directory: str
    last: str
    label: str
    numbers: tuple[int, ...]
    entry: str


@dataclass
class Lessons:
    """Facts about names that one key alone does not show. Callers add to the sets.

    runs: entries that are named like a checkpoint, but hold another step number
    learned: the series of each stem of unknown names ("run/G_#"); see `series_by_stem`
    rewritten: series of files that the job overwrites, so that their numbers are no steps ("run/checkpoint_#")
    dcp: numbered directories that DCP or Orbax wrote
    """

    runs: set[str] = field(default_factory=set)
    learned: dict[str, str] = field(default_factory=dict)
    rewritten: set[str] = field(default_factory=set)
    dcp: set[str] = field(default_factory=set)

    def learn(self, key: str) -> bool:
        """Fills *runs* and *dcp* from a key. Returns whether other keys may now be grouped differently."""
        known = len(self.runs) + len(self.dcp)
        groups = _candidates(key, self)
        self.runs.update(group.entry for group in groups if _is_run(group, groups, key))
        for part in _parts(key):
            if _has_sign(part, key) and not _by_words(part) and _by_number(part):
                self.dcp.add(part.path)
        return len(self.runs) + len(self.dcp) > known


NO_LESSONS = Lessons()  # never filled


def series_of_stems(stems: Iterable[str]) -> str:
    """Returns the name of the series that stems of one directory form: "run/{D_#,G_#}"."""
    parts = [stem.rpartition("/") for stem in sorted(set(stems))]
    return "".join(parts[0][:2]) + "{" + ",".join(name for _, _, name in parts) + "}"


def stems_of(series: str) -> list[str]:
    """Reverses `series_of_stems`. A series without braces is its only stem."""
    directory, slash, name = series.rpartition("/")
    if not (name.startswith("{") and name.endswith("}")):
        return [series]
    return [directory + slash + each for each in name[1:-1].split(",")]


def series_by_stem(learned: Iterable[str]) -> dict[str, str]:
    """Returns the series of each stem. The series with the most stems wins, in whatever order they were learned."""
    ordered = sorted(learned, key=lambda name: (len(stems_of(name)), name.endswith("}"), name))
    return {stem: series for series in ordered for stem in stems_of(series)}


def recognise(
    key: str, pattern: GroupPattern | None = None, lessons: Lessons = NO_LESSONS
) -> Group | None:
    """Returns the checkpoint that a key belongs to, or None.

    A *pattern* of the user replaces the known names. Its group "step", or else its first group, is the number.
    Tables and images inside a checkpoint's directory belong to it, because a save may include them.
    """
    if _is_excluded(key):
        return None
    if pattern is not None:
        return _by_pattern(key, pattern)
    groups = _candidates(key, lessons)
    return next((group for group in groups if not _is_run(group, groups, key)), None)


def guesses(key: str) -> list[Group]:
    """Returns the groups that the unknown numbered names in a key would have by their last numbers, outermost first."""
    if _is_excluded(key):
        return []
    return [group for part in _parts(key) if not _by_words(part) and (group := _by_number(part))]


def guess(key: str) -> Group | None:
    """Returns the likeliest of `guesses`: the innermost directory, or else the file."""
    groups = guesses(key)
    likely = [group for group in groups if group.entry != key] or groups
    return likely[-1] if likely else None


def readings(key: str, lessons: Lessons) -> Iterator[list[Group]]:
    """Yields the ways to read each unknown numbered name above any known one in a key, the most literal last.

    The series of each group is a stem: the name up to its step, with "#" for the numbers that count the saves.
    """
    for part in () if _is_excluded(key) else _parts(key):
        if part.path in lessons.runs:
            continue
        if _by_words(part):
            return
        if groups := _readings(part):
            yield groups


def newest_first(times: Mapping[Group, int]) -> list[Group]:
    """Sorts checkpoints, given with their times: by number within a series, by time between series, `best` last."""
    oldest: dict[str, int] = {}
    ranks: dict[Group, tuple[bool, int]] = {}
    for group in sorted(times, key=lambda group: (group.numbers, times[group]), reverse=True):
        oldest[group.series] = min(times[group], oldest.get(group.series, times[group]))
        ranks[group] = is_best(group.label), -oldest[group.series]
    return sorted(ranks, key=ranks.__getitem__)


@functools.lru_cache(NAMES_CACHED)
def is_temporary(name: str) -> bool:
    """Returns whether a file name is temporary, such as `model.pt.tmp`."""
    if _TEMPORARY.fullmatch(name) is None:
        return (copy := _OF_RSYNC.fullmatch(name)) is not None and has_weights_suffix(copy[1])
    # high_temp and ft_partial are runs, but model_temp and step_5_partial will be renamed
    may_be_run = _RUN_NAME.fullmatch(name) and _PLAIN_ENGLISH.search(name)
    return not may_be_run or any(words.search(name) for words in (_STAGED, _NUMBERED))


def has_temporary(key: str) -> bool:
    return any(is_temporary(part) for part in key.rstrip("/").split("/"))


def is_staged(key: str) -> bool:
    """Returns whether a key awaits its final name: last.pt.tmp or model.tmp/a.pt, but not tmp/last.pt."""
    return len(_final_names(key)) <= key.rstrip("/").count("/")


def is_part_of_save(key: str) -> bool:
    """Returns whether a key lies in a checkpoint of a known name, or awaits its final name."""
    return is_staged(key) or recognise(key) is not None


def _final_names(key: str) -> list[str]:
    """Returns the names in a key above the first one that will be renamed. Users also keep whole runs in tmp/."""
    names = key.rstrip("/").split("/")
    for position, name in enumerate(names):
        if not is_temporary(name):
            continue
        above, below = names[:position], names[position + 1 :]
        if not (below or key.endswith("/")) or _NUMBERED.search(name) or _BARE_STEP.fullmatch(name):
            return above
        is_like_save = "." in name or _STAGED.search(name) or any(map(_NUMBERED.search, above))
        if is_like_save and not any(map(_NUMBERED.search, below)):
            return above
    return names


def is_best(key: str) -> bool:
    """Returns whether the last name in a key marks the best save (best.pt, model_best.pth, best_model/)."""
    return _BEST.search(key.rstrip("/").rpartition("/")[2]) is not None


def is_average(key: str) -> bool:
    """Returns whether the last name in a key marks a blend of several saves (epoch-30-avg-9.pt, swa_model/)."""
    return _AVERAGE.search(key.rstrip("/").rpartition("/")[2]) is not None


def is_rank_directory(name: str) -> bool:
    return _RANK_DIRECTORY.fullmatch(name) is not None


def without_ranks(key: str) -> str:
    """Returns a key without the numbers that its names call ranks or shards."""
    return _NAMED_RANK.sub("#", key)


def jobs_in(key: str) -> list[str]:
    """Returns the seeds, folds and trials that a key names."""
    return _JOB.findall(key)


def may_be_of_one_rank(group: Group) -> bool:
    """Returns whether the entry of a group may be one of many, so that another save can have fewer of them."""
    parent, _, name = group.entry.rpartition("/")
    rest = name.replace(group.label, "/", 1)  # a number right after the label may be a rank
    return is_rank_directory(parent.rpartition("/")[2]) or _RANK_NUMBER.search(rest) is not None


class _Part(NamedTuple):
    """One name in a key."""

    parent: str
    name: str
    is_directory: bool

    @property
    def path(self) -> str:
        return f"{self.parent}/{self.name}" if self.parent else self.name


def _is_excluded(key: str) -> bool:
    return key.partition("/")[0] == ASIDE or LOG_NAME.fullmatch(key.rpartition("/")[2]) is not None


@functools.lru_cache(NAMES_CACHED)
def _parts(key: str) -> tuple[_Part, ...]:
    """Returns the names in a key that may be checkpoints, up to the first staged one."""
    parts = []
    names = key.rstrip("/").split("/")
    for position, name in enumerate(_final_names(key)):
        if _DIGITS.search(name) and not is_temporary(name):
            is_directory = position < len(names) - 1 or key.endswith("/")
            part = _Part("/".join(names[:position]), name, is_directory)
            if not holds_results(part.parent, name, key, is_directory=is_directory):
                parts.append(part)
    return tuple(parts)


def _candidates(key: str, lessons: Lessons) -> list[Group]:
    """Returns a group for each name in a key that looks like a checkpoint, outermost first."""
    groups: list[Group] = []
    for part in _parts(key):
        if part.path in lessons.runs:
            continue
        group = _by_words(part)
        if group is None and not groups:
            is_signed = part.path in lessons.dcp or _has_sign(part, key)
            group = _by_number(part) if is_signed else _by_lesson(part, lessons.learned)
        if group and (part.is_directory or group.series not in lessons.rewritten):
            groups.append(group)
    return groups


def _has_sign(part: _Part, key: str) -> bool:
    may_be_step = part.name[-1].isdecimal() and not _NUMBERED.search(part.name)
    return may_be_step and SIGNS.fullmatch(key[len(part.path) + 1 :]) is not None


def _is_run(outer: Group, groups: list[Group], key: str) -> bool:
    """Returns whether one of the *groups* of a key holds another step number, or a save under a fixed name."""
    is_plain = outer.entry.rpartition("/")[2] == outer.label
    below = key[len(outer.entry) :].split("/")
    if not is_plain and any(has_weights_suffix(name) for name in filter(TRACKERS.fullmatch, below)):
        return True  # ckpt_7b/last.ckpt
    inner = groups[-1]
    if inner is outer:
        return False
    if is_plain and SAVE_WORD.match(outer.label) and inner.label.startswith("global_step"):
        return False  # the Trainer and DeepSpeed count steps separately
    if is_plain and inner.entry == key and SAVE_WORD.match(inner.label):
        return False  # step_100/checkpoint_0.pt: a rank
    return int(inner.last) not in outer.numbers


@functools.lru_cache(NAMES_CACHED)
def _by_words(part: _Part) -> Group | None:
    if (both := _EPOCH_AND_STEP.match(part.name)) and int(both[1]) < int(both[2]):
        return _group(part, both[0], list(both.groups()))
    matches = list(_NUMBERED.finditer(part.name))
    if not matches or _names_settings(part, matches):
        return None
    label = part.name[matches[0].start() : matches[-1].end()]
    if is_best(part.name) and not is_best(label):
        label = "best_" + label
    group = _group(part, label, [n for match in matches for n in _DIGITS.findall(match[2])])
    if version := _VERSION.search(part.name, matches[-1].end()):
        numbers = (*group.numbers, int(version[1]))
        return group._replace(
            name=group.name + version[0], label=label + version[0], numbers=numbers
        )
    return group


def _names_settings(part: _Part, matches: list[re.Match[str]]) -> bool:
    """Returns whether the numbers in a name may be the settings of a run, as in sft_epoch3 and bert_batch32.pt."""
    if "loss=" in part.name:
        return False
    if part.is_directory and len(_SETTING.findall(part.name)) == len(matches):
        return True
    steps = [match[0] for match in matches if not _BATCH.fullmatch(match[1])]
    is_saved = SAVE_WORD.search(part.name) is not None
    if is_saved and (steps or not part.is_directory):
        return False
    if steps and not (part.is_directory and all(map(_ROUND.match, steps))):
        return False
    stem = part.name if part.is_directory else part.name.rsplit(".", 1)[0]
    is_batch_size = part.is_directory and not steps and matches[0][1].lower() == "batch"
    others = _LETTERS.findall(SAVE_WORD.sub(" ", _NUMBERED.sub(" ", stem)))
    return (is_batch_size and not is_saved) or not all(map(_NEUTRAL.fullmatch, others))


def _by_number(part: _Part) -> Group | None:
    match = _LAST_NUMBER.fullmatch(_RANK_SUFFIX.sub("", part.name))
    if match is None or _NOT_A_STEP.search(match[1]) or match[1].endswith((".h", ".hdf")):
        return None
    group = _group(part, match[1] + match[2], [match[2]])
    return group._replace(series=group.name.removesuffix(match[2]) + "#")


def _readings(part: _Part) -> list[Group]:
    """Returns the groups that an unknown name has if its step is the number before a rank, all numbers, or the last."""
    name = _RANKS.sub("", part.name)
    stem = _SUFFIXES.sub("", name)
    numbers = list(_NUMBER.finditer(stem))
    if not numbers:  # model.e5
        return list(filter(None, [_by_number(part)]))
    whole = [number for number in numbers if number[0].isdecimal()]
    steps = [number for number in whole if not _NOT_A_STEP.search(stem[: number.start()])]
    best = "best_" if is_best(name) and whole and not is_best(stem[: whole[-1].end()]) else ""

    def read(counted: list[re.Match[str]], *, is_literal: bool = True) -> Group:
        label, last = best + stem[: counted[-1].end()], counted[-1][0]
        label = label if is_literal else _METRIC.sub("*", label)
        group = _group(part, label, [number[0] for number in counted])
        return group._replace(series=group.name.removesuffix(last) + "#") if is_literal else group

    if not steps:
        return []
    if steps[-1] is not whole[-1]:  # model_100_gpu0.pt
        return [read(steps[-1:])] if len(whole) == 2 and "-of-" not in stem else []
    if (both := _STEP_AND_RANK.fullmatch(stem)) and int(both[1]) > int(both[2]):
        return [read(whole[:1]), read(whole[1:])]
    if steps == whole and whole[-1] is not numbers[0]:  # e3_s1500.pt, or a time
        return [read(whole, is_literal=False), read(whole[-1:])]
    return [read(whole[-1:])]


def _by_lesson(part: _Part, learned: Mapping[str, str]) -> Group | None:
    """Returns the group of an unknown name in a learned series. Its first stem gives the label to all."""
    if not learned:
        return None
    groups = _readings(part)
    if _METRIC.search(part.name) and (plain := _by_number(part)):
        groups.append(plain)  # earlier releases took the decimals of a metric for a step
    group = next((each for each in groups if each.series in learned), None)
    if group is None:
        return None
    series, label = learned[group.series], group.label
    directory, slash, first = stems_of(series)[0].rpartition("/")
    if directory + slash + first != group.series:
        numbers = iter(_DIGITS.findall(label)[-len(group.numbers) :])
        label = re.sub("#", lambda _: next(numbers, "#"), first)
    return group._replace(series=series, name=directory + slash + label, label=label)


def _group(part: _Part, label: str, numbers: list[str]) -> Group:
    directory = part.parent
    prefix = directory + "/" if directory else ""
    above, slash, name = directory.rpartition("/")
    if is_rank_directory(name):
        directory, prefix = above, f"{above}{slash}{_DIGITS.sub('#', name)}/"
    if jobs := [job for job in _JOB.findall(part.name) if job not in label]:
        prefix += f"*{'*'.join(jobs)}*/"
    series, order = prefix + _DIGITS.sub("#", label), tuple(map(int, numbers))
    return Group(series, prefix + label, directory, numbers[-1], label, order, part.path)


def _by_pattern(key: str, pattern: GroupPattern) -> Group | None:
    match = pattern.search(key)
    if match is None:
        return None
    which: str | int = "step" if "step" in pattern.groupindex else min(1, pattern.groups)
    start, end = match.span(which)
    if start < 0:
        return None
    name, step = key[:end].rstrip("/"), key[start:end]
    entry = name + key[len(name) :].partition("/")[0]
    if is_temporary(entry.rpartition("/")[2]):
        return None
    directory, label = key[:start].rpartition("/")[0], name.rpartition("/")[2]
    numbers = tuple(map(int, _DIGITS.findall(step)))
    return Group(key[:start] + "#", name, directory, step, label, numbers, entry)
