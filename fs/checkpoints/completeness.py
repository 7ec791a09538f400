"""Evidence from names and sizes that a save is finished or not. Pure. fs.checkpoints.formats examines contents."""

import posixpath
import re
from collections.abc import Collection, Iterable, Mapping

from fs.checkpoints.frameworks import FINAL_MARKERS, FRAMEWORKS, WORDS, LastFile
from fs.checkpoints.lacks import missing_roles
from fs.checkpoints.names import Group, recognise
from fs.checkpoints.vocabulary import has_weights_suffix

SLACK_BYTES = 1024
TOLERANCE = 0.01  # of a file's size: counters and pickled names make saves differ
_SHARDS = (
    re.compile(r"(?P<before>.+-)(?P<number>\d{1,9})-of-(?P<of>\d{1,9})(?P<after>\..+)"),
    re.compile(r"(?P<before>.*world_size_(?P<of>\d{1,9})_rank_)(?P<number>\d{1,9})(?P<after>\..+)"),
)
# No sets of files: epoch-3-of-10.pt, and shard-00002-model-00002-of-00002.safetensors of a rank with only some layers
_NO_SHARD = re.compile(rf"(?:.*[-_])?(?:{WORDS.pattern})-\d+-of-(?!00).*|shard-\d+-.+-\d+-of-.*")
_DCP_SHARD = re.compile(r".*(__\d+)_\d+\.distcp")
_VARIABLE = re.compile(r"[0-9a-f]*\d[0-9a-f]*")  # ranks, steps and hashes in names
_DECORATION = re.compile(r"-(?:v\d+|last)(?=\.|$)|(?<==)-")
_NUMBER = re.compile(r"\d+")
_RANK_STATE = re.compile(r"rng_state_\d+\.pth")


def objection(keys: Iterable[str]) -> str:
    """Returns why the names of one checkpoint's files show an unfinished save, or "" if they do not."""
    directories = _by_directory(keys)
    for directory, names in sorted(directories.items()):
        if problem := unfinished(names, directory):
            below = directory[len(posixpath.commonpath(list(directories))) :].lstrip("/")
            return f"{below}: {problem}" if below else problem
    return ""


def unfinished(names: Collection[str], directory: str = "") -> str:
    """Returns why the file names in one *directory* show an unfinished save, or "" if they do not."""
    for framework in FRAMEWORKS:
        if (rule := framework.last_file) and _lacks_last_file(rule, names, directory):
            return rule.objection
        if framework.unfinished and (marker := _find(framework.unfinished, names)):
            return f"there is a file {marker}, which {framework.name} removes when the save is complete"
    return _missing_rank_metadata(names) or missing_shards(names)


def rank_metadata_of(name: str) -> str:
    """Returns the index that DCP without collectives writes after a shard: __3.metadata for __3_0.distcp; or ""."""
    match = _DCP_SHARD.fullmatch(name)
    return f"{match[1]}.metadata" if match else ""


def _lacks_last_file(rule: LastFile, names: Collection[str], directory: str) -> bool:
    if not re.fullmatch(rule.directory, posixpath.basename(directory)):
        return False
    return bool(
        _find(rule.sign, names) and _find(rule.beside, names) and not _find(rule.last, names)
    )


def _missing_rank_metadata(names: Collection[str]) -> str:
    if ".metadata" in names or not _find(r"__\d+\.metadata", names):
        return ""
    missing = set(map(rank_metadata_of, names)) - {"", *names}
    return f"there is no {min(missing)}, which that rank of DCP writes last" if missing else ""


def missing_shards(names: Collection[str]) -> str:
    """Returns which set of names like model-00001-of-00004.bin has a gap, or ""."""
    shards: dict[tuple[str, int, str], set[int]] = {}
    for pattern in _SHARDS:
        for match in filter(None, map(pattern.fullmatch, names)):
            name = posixpath.basename(match[0])
            if _NO_SHARD.fullmatch(name) or name.startswith("."):  # the temporary file of rsync
                continue
            series = match["before"], int(match["of"]), match["after"]
            shards.setdefault(series, set()).add(int(match["number"]))
    for (before, count, after), numbers in sorted(shards.items()):
        if len(numbers) < count:
            return f"there are only {len(numbers)} of {count} files {before}*{after}"
    return ""


def is_final_marker(name: str) -> bool:
    """Returns whether a framework writes a file of this name last."""
    return FINAL_MARKERS.fullmatch(name) is not None


def has_final_marker(keys: Iterable[str], *, knows_ranks: bool = False) -> bool:
    """Returns whether one checkpoint's files include a marker that ends the whole save.

    step_5/model/.metadata is none, because step_5/optimizer may follow.
    *knows_ranks*: the caller has the record of writers, and so notices a late rank.
    """
    directories = _by_directory(keys)
    top = posixpath.commonpath(list(directories) or [""])
    names = directories.get(top, [])
    marker = _find(FINAL_MARKERS.pattern, names)
    # the Trainer's first rank does not wait for the files of the others
    if not marker or (not knows_ranks and _find(_RANK_STATE.pattern, names)):
        return False
    group = recognise(posixpath.join(top, marker))
    return group is None or (group.entry == top and group.directory == posixpath.dirname(top))


def covers(sizes: Iterable[int], before: Iterable[int]) -> bool:
    """Returns whether a save has, for each file of the save *before*, one that is about as large."""
    new, old = sorted(sizes, reverse=True), sorted(before, reverse=True)
    return len(new) >= len(old) and all(map(_is_as_large, new, old, strict=False))


def shortfall(
    sizes: Mapping[str, int],
    before: Mapping[str, Mapping[str, int]],
    *,
    is_confirmed: bool,
    is_usual: bool = False,
) -> str:
    """Returns which files all checkpoints *before* have and this one lacks, or "".

    This judges a save that nobody watched. *sizes* are by path within the checkpoint; *before* has them by label.
    A save that *is_confirmed* by its tracker or final marker may have fewer ranks. If it *is_usual* for its job,
    users have added the kinds of files that it lacks, and its ranks are counted.
    """
    own, earlier = _by_role(sizes), [_by_role(files) for files in before.values()]
    others = f"{' and '.join(before)} {'has' if len(before) == 1 else 'have'}"
    missing = missing_roles(
        shape_of(own), list(map(shape_of, earlier)), ranks=1 if is_usual else None
    )
    for role, files in sorted(earlier[-1].items()) if earlier else ():
        if role in missing and role not in own and not is_usual:
            return f"it has no {max(files)}, which {others}"
        if not all(role in roles for roles in (own, *earlier)):
            continue
        new, olds = own[role].values(), [roles[role].values() for roles in earlier]
        if is_confirmed or any(covers(new, old) for old in olds):
            continue
        if role in missing and len(new) > len(files):
            return f"its files like {min(files)} hold fewer bytes than those that {others}"
        if role in missing:
            return (
                f"it has only {len(new)} of the {len(files)} files like {min(files)} that {others}"
            )
        is_steady = len(olds) > 1 and sorted(olds[0]) == sorted(olds[-1])
        if is_steady and len(new) == len(files) and not has_weights_suffix(role):
            smallest = min(own[role], key=own[role].__getitem__)
            return f"{smallest} is smaller than the file that {others}"
    return ""


def skipped_rank(sizes: Mapping[str, int], before: Mapping[str, int]) -> str:
    """Returns rank_1.pt of the save *before*, if a save has rank_0.pt and rank_2.pt. Fewer ranks leave no gap."""
    own, earlier = _by_role(sizes), _by_role(before)
    gaps = (_gap_among(own[role], earlier[role]) for role in sorted(own.keys() & earlier.keys()))
    return next(filter(None, gaps), "")


def _gap_among(names: Collection[str], before: Collection[str]) -> str:
    rows = {name: tuple(map(int, _NUMBER.findall(name))) for name in (*names, *before)}
    if len(set(map(len, rows.values()))) > 1:
        return ""
    for column in range(len(next(iter(rows.values())))):
        old, own = (
            {rows[name][column]: name for name in before},
            {rows[name][column] for name in names},
        )
        are_ranks = own < old.keys() == set(range(len(old)))
        if are_ranks and (skipped := [rank for rank in old.keys() - own if rank < max(own)]):
            return old[min(skipped)]
    return ""


def missing_tracker(group: Group, keys: Iterable[str], beside: Collection[str]) -> str:
    """Returns the tracker that the framework needs to load a checkpoint, if it is neither in it nor *beside* it."""
    names = {posixpath.basename(key) for key in keys if key.startswith(group.entry + "/")}
    for sign, tracker in filter(None, (framework.tracked for framework in FRAMEWORKS)):
        if _find(sign, names) and tracker not in names and tracker not in beside:
            return tracker
    return ""


def role_of(name: str) -> str:
    """Returns a name without its ranks, steps and hashes."""
    return _VARIABLE.sub("#", _DECORATION.sub("", name))


def shape_of(roles: Mapping[str, Mapping[str, int]]) -> dict[str, Collection[int]]:
    """Returns the sizes of files, given by role and name, without their names."""
    return {role: sizes.values() for role, sizes in roles.items()}


def _by_role(sizes: Mapping[str, int]) -> dict[str, dict[str, int]]:
    """Groups filled files whose names differ only in ranks, steps and hashes."""
    roles: dict[str, dict[str, int]] = {}
    for name, size in sizes.items():
        if size:
            roles.setdefault(role_of(name), {})[name] = size
    return roles


def _is_as_large(size: int, before: int) -> bool:
    if not size:
        return not before
    return before - size <= max(SLACK_BYTES, before * TOLERANCE)


def _find(pattern: str, names: Iterable[str]) -> str:
    return next(filter(re.compile(pattern).fullmatch, names), "")


def _by_directory(keys: Iterable[str]) -> dict[str, list[str]]:
    directories: dict[str, list[str]] = {}
    for key in keys:
        directory, _, name = key.rpartition("/")
        if name:
            directories.setdefault(directory, []).append(name)
    return directories
