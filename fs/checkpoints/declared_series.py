"""Names the files whose fsync need not wait: those of a declared series that has a safe save. Pure.

The keeper lists them in its notes, which each node follows. So an fsync asks no other node.

Invariant: a file counts only if the safe save has one like it. A result in a checkpoint's directory does not,
nor does a correction in a finished save.
"""

import re
from collections.abc import Iterable

from fs.checkpoints.completeness import is_final_marker, role_of
from fs.checkpoints.names import is_temporary
from fs.checkpoints.records import DeclaredSeries, SeriesRecord
from fs.checkpoints.vocabulary import is_tracker

MAX_SERIES, MAX_PATTERNS = 256, 64
GATEWAY_FILE = (
    ".tmp-gateway-"  # mount.gateway syncs for the rules, although its client asks only for RAM
)
_NUMBER = re.compile(r"[0-9]+")
_TEMPORARY_PART = re.compile(
    r"^[._]?te?mp[-_.]|[-_.](?:orbax-checkpoint-)?(?:te?mp|partial|part|incomplete)[^.]*|~$"
)


def describe(record: SeriesRecord, commits: Iterable[str]) -> DeclaredSeries | None:
    """Returns None unless a marker ends a safe save of a series. *commits*: its keys that a rule makes markers."""
    if (safe := record.ram.safe or record.store.safe) is None:
        return None
    keys = {file.key for file in safe.files} - {*safe.carried}
    ends = {*commits, *(one.key for one in safe.pointers if is_tracker(one.key))}
    ends.update(file.key for file in safe.files if is_final_marker(file.key.rpartition("/")[2]))
    if not ends:
        return None
    homes, patterns = set(record.homes), set[str]()
    for key in keys | ends:
        places = _places(key)
        patterns.add(_pattern(*next((one for one in places if one[0] in homes), places[0])))
    is_stored = record.store.safe is not None
    marks_ns = [one.mtime_ns for one in (*safe.files, *safe.pointers) if one.key in ends]
    marked_ns = 0 if safe.label else max(marks_ns, default=safe.saved_ns)
    return DeclaredSeries(tuple(sorted(patterns)[:MAX_PATTERNS]), is_stored, safe.label, marked_ns)


def is_in_finished_save(key: str, series: DeclaredSeries) -> bool:
    """Returns whether a file lies in the safe save of a numbered series, or in an earlier one."""
    steps = _NUMBER.findall(series.label)
    for name in key.split("/") if series.label else ():
        if name == series.label:
            return True
        # In `loss=0.31-epoch=4`, a lower number proves nothing.
        if len(steps) == 1 and _NUMBER.sub("#", name) == _NUMBER.sub("#", series.label):
            return any(int(step) < int(steps[0]) for step in _NUMBER.findall(name))
    return False


def patterns_of(key: str) -> set[str]:
    """Returns the patterns that a file matches, under the name that it will get."""
    patterns = set[str]()
    for home, rest in _places(key):
        above, slash, name = home.removesuffix("/").rpartition("/")
        final = home and f"{above}{slash}{_final_name(name)}/"  # last.tmp/ will replace last/
        patterns |= {_pattern(home, rest), _pattern(final, rest)}
    return patterns


def _places(key: str) -> list[tuple[str, str]]:
    """Returns each way to split a key into a directory and the rest, the longest directory first."""
    starts = [0, *(match.end() for match in re.finditer("/", key))]
    return [(key[:start], key[start:]) for start in reversed(starts)]


def _pattern(home: str, rest: str) -> str:
    return f"{home}/{role_of('/'.join(map(_final_name, rest.split('/'))))}"


def _final_name(name: str) -> str:
    return _TEMPORARY_PART.sub("", name) if is_temporary(name) else name
