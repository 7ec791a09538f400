"""Reads and rewrites pointers: trackers, symlinks, and files that hold little more than one path. Pure.

Invariants:
- A log or a configuration file names nothing, whatever paths it contains.
- The text of a symlink is its target.
- Absolute paths contain the mountpoint, which differs between nodes. So they are compared from their ends.
"""

import functools
import itertools
import posixpath
import re
from collections.abc import Callable, Collection

from fs.checkpoints.frameworks import INDEXES, ITERATION_TRACKER
from fs.checkpoints.names import (
    ASIDE,
    NAMES_CACHED,
    Group,
    Lessons,
    has_temporary,
    recognise,
    series_by_stem,
)
from fs.checkpoints.vocabulary import is_log, is_tracker
from fs.types import NAME_MAX_BYTES

MAX_POINTER_BYTES = 1024
MAX_TRACKER_BYTES = 64 << 10
MAX_WORDS = 6  # {"path": "step_30", "step": 30, "loss": 0.4}
MAX_INDEXED = 2000  # their names must fit into one record of etcd
MAX_PATH_BYTES, MAX_DEPTH = 4096, 32
_WORD = re.compile(r"[^\s\"'`,;:()\[\]{}<>|\\\ufeff]+")
_NUMBER = re.compile(r"[0-9]{1,255}")
_RANK_INDEX = re.compile(r"((?:.*/)?__\d+)\.metadata")
_BINARY = re.compile(r"[\0-\x08\ufffd]")
_CONFIGURATION = re.compile(
    r".*\.(?:ya?ml|toml|ini|cfg|conf|env|py|sh|sbatch|md|pid|lock)"
    r"|(?:.*[-_.])?(?:config|args|h?params|settings|options|readme|notes?|command|cmd)(?:[-_.].*)?",
    re.IGNORECASE,
)
# the field that names the newest save, in trackers that also list older ones: TensorFlow, Ray Train
_NEWEST = (
    re.compile(r'^\ufeff?model_checkpoint_path: *"([^"\n]+)"', re.MULTILINE),
    re.compile(r'"latest_checkpoint_result": *\{[^{}]*?"checkpoint_dir_name": *"([^"]+)"'),
)


def is_index(key: str) -> bool:
    """Returns whether a file lists other files of its directory."""
    return bool(INDEXES.fullmatch(posixpath.basename(key)) or _RANK_INDEX.fullmatch(key))


def shards_of_rank(key: str, exists: Callable[[str], object]) -> tuple[str, ...] | None:
    """Returns __3_0.distcp and so on for __3.metadata, which DCP writes without collectives; None for other keys."""
    if (match := _RANK_INDEX.fullmatch(key)) is None:
        return None
    shards = (f"{match[1]}_{number}.distcp" for number in range(MAX_INDEXED))
    return tuple(itertools.takewhile(exists, shards))


def named_by_index(key: str, beside: Collection[str]) -> tuple[str, ...]:
    """Returns the keys that an index names: the files *beside* it, or its directory if these are very many."""
    if (shards := shards_of_rank(key, beside.__contains__)) is not None:
        return shards
    if len(beside) > MAX_INDEXED and (directory := posixpath.dirname(key)):
        return (directory,)
    return tuple(sorted(set(beside) - {key}))


def may_point(key: str, size: int) -> bool:
    """Returns whether a file or symlink is worth reading as a pointer."""
    if not 0 < size <= MAX_TRACKER_BYTES or key.startswith(ASIDE + "/"):
        return False
    name = posixpath.basename(key)
    if is_tracker(key):
        return not has_temporary(name)
    is_other = is_log(key) or is_index(key) or has_temporary(name) or _CONFIGURATION.fullmatch(name)
    return size <= MAX_POINTER_BYTES and not is_other


def paths_in(key: str, text: str) -> list[str]:
    """Returns the words of a pointer that may be paths or step numbers; none if the file is no pointer."""
    if not may_point(key, len(text)) or _BINARY.search(text):
        return []
    for pattern in _NEWEST:
        if match := pattern.search(text):
            return _plausible([match[1]])
    line = text.lstrip("\ufeff").strip()
    words = _WORD.findall(line)
    if len(words) > MAX_WORDS * (8 if is_tracker(key) else 1):
        return []
    if len(words) > 1:
        step = re.search(r"(?:step|iteration)\W{1,4}(\d+)\b", line) if is_tracker(key) else None
        words = [word for word in words if not _NUMBER.fullmatch(word)]
        words += [step[1]] if step else []
        words += [] if re.search(r'["\n]', line) else [line]  # a path with spaces
    return _plausible(words)


def _plausible(paths: list[str]) -> list[str]:
    # A longer name cannot exist, and the numbers in a line of hex digits would take seconds to examine.
    distinct = dict.fromkeys(
        path for path in paths if max(map(len, path.split("/"))) <= NAME_MAX_BYTES
    )
    return [path for path in distinct if len(path) < MAX_PATH_BYTES and path.count("/") < MAX_DEPTH]


def mentions(key: str, text: str, group: Group) -> bool:
    """Returns whether the pointer at *key*, with *text*, names this checkpoint."""
    return any(_names(key, path, group) for path in paths_in(key, text))


def earlier_save(
    key: str, text: str, group: Group, group_of: Callable[[str], Group | None] = recognise
) -> str:
    """Returns the save that a tracker beside a checkpoint names, if it comes earlier in the series; otherwise ""."""
    directory, tracker = posixpath.split(key)
    for path in paths_in(key, text):
        if _NUMBER.fullmatch(path):
            # other trackers may count epochs while the names count steps
            counts_steps = tracker == ITERATION_TRACKER and re.search("iter|step", group.label)
            if (counts_steps or tracker == "latest") and group.numbers[-1:] > (int(path),):
                return path
            continue
        name = posixpath.basename(path.rstrip("/"))
        entry = posixpath.join(directory, name)
        named = group_of(entry) or group_of(entry + "/")
        if named and named.series == group.series and named.numbers < group.numbers:
            return name
    return ""


def retarget(key: str, text: str, old: Group, new: Group) -> str | None:
    """Returns the text of a pointer to *old* that names *new* instead, or None if that is not possible."""
    if '"checkpoint_results"' in text:
        return None  # Ray Train keeps metrics of each checkpoint there
    paths = [path for path in paths_in(key, text) if _names(key, path, old)]
    for path in paths:
        pattern = rf"(?<![\w./-]){re.escape(path)}(?![\w.-])"
        text = _renamed(path, old, new).join(re.split(pattern, text))
    return text if paths and mentions(key, text, new) else None


def _renamed(path: str, old: Group, new: Group) -> str:
    if _NUMBER.fullmatch(path):
        is_padded = path == old.label or (path == old.last and path.startswith("0"))
        return new.last if is_padded else new.last.lstrip("0") or "0"
    before, after = posixpath.basename(old.entry), posixpath.basename(new.entry)
    # Other parts of the name change too if they hold metrics, but a rank must stay.
    if before not in path or not re.search(r"\d\.\d|-last|best", before + after):
        before, after = old.label, new.label
    if before not in path:  # in a learned series, the label may be that of another file of the save
        return _renumbered(path, old, new)
    return after.join(re.split(rf"(?<!\d){re.escape(before)}(?!\d)", path))


def _renumbered(path: str, old: Group, new: Group) -> str:
    """Replaces the last occurrence of the numbers of *old* in a path by those of *new*."""
    before, after = (re.findall(r"\d+", each.label)[-len(old.numbers) :] for each in (old, new))
    pieces = re.split(r"(\d+)", path)
    for start in reversed(range(1, len(pieces), 2)):
        numbers = slice(start, start + 2 * len(before), 2)
        if pieces[numbers] == before and len(before) == len(after):
            pieces[numbers] = after
            break
    return "".join(pieces)


def _names(key: str, path: str, group: Group) -> bool:
    directory = posixpath.dirname(key)
    if key == group.entry or key.startswith(group.entry + "/"):
        return False
    parent = posixpath.dirname(group.entry)
    is_near = directory in (parent, group.directory, posixpath.dirname(group.directory))
    if _NUMBER.fullmatch(path):
        return is_near and path.lstrip("0") == group.last.lstrip("0")
    targets = targets_of(key, path)
    if "/" not in (name := posixpath.normpath(path)):
        targets += [posixpath.join(parent, name)] if is_near else []
    elif directory and not group.directory:
        # without a directory in common, only a checkpoint beside the pointer is meant
        targets[1:] = [target for target in targets[1:] if target.startswith(directory + "/")]
    return any(_lies_in(target, group) for target in targets)


def targets_of(key: str, path: str) -> list[str]:
    """Returns the keys that a path in the pointer at *key* may mean, the most literal first."""
    directory, parts = posixpath.dirname(key), posixpath.normpath(path).split("/")
    targets = [posixpath.normpath(posixpath.join(directory, path))]
    if len(parts) > 1 and parts[0] != "..":
        tails = ["/".join(parts[start:]) for start in range(len(parts))]
        targets += tails
        if is_tracker(key):  # the job may see its directory under another name
            targets += [posixpath.join(directory, tail) for tail in tails]
    return targets


@functools.lru_cache(NAMES_CACHED)  # each append to a small file would examine all its words again
def _lies_in(path: str, group: Group) -> bool:
    if path in (group.name, group.entry) or path.startswith(group.entry + "/"):
        return True
    if group.last not in path:
        return False
    lessons = Lessons(learned=series_by_stem([group.series]))

    def is_recognised(key: str) -> bool:
        named = recognise(key, None, lessons)
        return named is not None and named.name == group.name

    if is_recognised(path):
        return True
    # A rule's `group` ends the name after the step: v100_of8 lies in v100, and v1000 does not.
    is_of_rule = not (is_recognised(group.entry) or is_recognised(group.entry + "/"))
    return is_of_rule and re.match(rf"{re.escape(group.name)}\D", path) is not None
