"""Finds in the record of writers the job that has taken over the saves of a process while its node was away. Pure.

Invariants:
- Only weights that both have written under one name, the step aside, prove a takeover. Two ranks write different names.
- A rival has started after the node's last sign of life, or has resumed from a save of the process. So the other ranks
  of its own job are no rivals, even if all write one file.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import NamedTuple

from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import guess, recognise
from fs.checkpoints.records import replace
from fs.writers.writes import Kind, Write, Writer, role_in_job

_NUMBER = re.compile(r"\d+\.\d+|(\d+)")  # a fraction is a metric, such as the loss


class Takeover(NamedTuple):
    """*rival* has written *key*, a name of the process. *names*: the process has written none of these names yet."""

    rival: Writer
    key: str
    names: frozenset[str] = frozenset()


def without_step(key: str) -> str:
    """Returns a name that run/step_4/rank_1.pt shares with run/step_5/rank_1.pt, but not with another rank."""
    numbers = Counter(int(digits) for digits in _NUMBER.findall(key) if digits)
    if group := recognise(key) or guess(key):
        numbers -= Counter(group.numbers)
    run = group.directory if group else key.rpartition("/")[0]  # lr_0.1 is not lr_0.3
    return " ".join((run, role_in_job(key), *map(str, sorted(numbers.elements()))))


def _saved_by(writer: Writer) -> list[Write]:
    """Returns the weights that a process has written, under the names that it has given them in the end."""
    files: list[Write] = []
    for write in writer.writes:
        if write.kind is Kind.FILE:
            files.append(write)
        elif write.kind is Kind.MOVE:
            files = [_moved(file, write) for file in files]
    return [file for file in files if file.is_data and not file.is_by_product]


def _moved(file: Write, move: Write) -> Write:
    is_below = move.source.endswith("/") and file.key.startswith(move.source)
    if is_below or file.key == move.source:
        return replace(file, key=move.key + file.key.removeprefix(move.source))
    return file


def _saved_by_children(parent: Writer, writers: Iterable[Writer]) -> list[Write]:
    """Returns the weights of a trainer that forks for each save. A shell, or the driver of a sweep, has none."""
    forks = (one for one in writers if one.parent == parent.id and one.name == parent.name)
    saves = [_saved_by(one) for one in forks if one.has_ended_well]
    forks_by_name = Counter(name for save in saves for name in {without_step(w.key) for w in save})
    return [file for save in saves for file in save if forks_by_name[without_step(file.key)] > 1]


def find_takeover(
    writer: Writer, local: Collection[Writer], others: Iterable[Writer], seen_ns: int
) -> Takeover | None:
    """Compares one of the *local* processes with those of other nodes. *seen_ns*: this node's last sign of life."""
    own = _saved_by(writer) or _saved_by_children(writer, local)
    if writer.born_ns > seen_ns or not (own or writer.writes or writer.loaded):
        return None
    since_ns = min(seen_ns, max((file.began_ns for file in own), default=seen_ns))
    own_keys: dict[str, list[str]] = defaultdict(list)
    for file in own:
        own_keys[without_step(file.key)].append(file.key)
    pending = []
    for other in others:
        has_resumed = any(
            read.key == file.key and file.began_ns <= read.mtime_ns <= file.ended_ns
            for read in other.reads
            for file in own
        )
        if other.born_ns <= since_ns and not has_resumed:
            continue
        keys = [file.key for file in _saved_by(other) if file.began_ns > since_ns]
        for key in keys:
            alike = own_keys.get(without_step(key), [])
            # two jobs may both fill data/cache.pt, once each
            is_save = recognise(key) or is_named_like_state(key) or keys.count(key) > 1
            if key in alike and (is_save or len(alike) > 1):
                return Takeover(other, key)
            # model_2.pt may be another job of a sweep than model_1.pt
            if alike and (recognise(key) or (has_resumed and len(set(alike)) > 1)):
                return Takeover(other, key)
            if not own and (is_save or key in writer.loaded):
                pending.append(Takeover(other, key))
    if not pending:
        return None
    # Before its first save, a trainer looks like an evaluator.
    names = (without_step(one.key) if recognise(one.key) else one.key for one in pending)
    return pending[-1]._replace(names=frozenset(names))
