"""Says what the files of a checkpoint show against it. The keeper and all commands ask here. Pure.

Invariant: an objection is either proof that no program can load the checkpoint, or a doubt. Commands call a checkpoint
with either one not complete. A recovery acts only on proof.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from fs.checkpoints.completeness import objection
from fs.checkpoints.formats import Read, examine, has_format, is_torn
from fs.checkpoints.names import has_temporary, has_weights_suffix

_INDEXES = (".metadata", ".index.json", "_state.json")  # other JSON files need not be documents


class FileVerdict(NamedTuple):
    """The contents of a file. *names*: the files beside it that it refers to."""

    problem: str = ""
    is_proof: bool = False
    names: tuple[str, ...] = ()


class Objection(NamedTuple):
    """*key*: the file that *text* is about; "" for the whole checkpoint."""

    text: str
    key: str = ""
    is_proof: bool = False

    def describe(self, name_of: Callable[[str], str] = str) -> str:
        name = self.key and name_of(self.key)
        return f"{name}: {self.text}" if name else self.text


def is_examined(key: str) -> bool:
    """Returns whether the contents of a file can object to its checkpoint."""
    return has_format(key) or has_weights_suffix(key)


def can_prove(key: str) -> bool:
    """Returns whether the contents of a file can be proof: a job needs its weights and indexes."""
    return key.endswith(_INDEXES) or has_weights_suffix(key)


def judge_file(key: str, size: int, read: Read) -> FileVerdict:
    """Examines a file. Some jobs always write empty weights, and DCP does for ranks without tensors."""
    name = posixpath.basename(key)
    found = None if not size and name.endswith(".distcp") else examine(name, size, read)
    if found is None or not found.problem:
        return FileVerdict(names=found.names if found else ())
    is_needed = can_prove(key) if size else key.endswith(_INDEXES)
    is_proof = is_needed and bool(is_torn(name, size, read))
    if has_weights_suffix(name) and not (is_proof or has_format(name)):
        return FileVerdict()  # raw tensors can begin like any format
    return FileVerdict(found.problem, is_proof)


def judge(sizes: Mapping[str, int], verdicts: Mapping[str, FileVerdict]) -> Objection | None:
    """Returns the strongest objection to the closed files *sizes*. *verdicts*: of those that could be read."""
    return max(_objections(sizes, verdicts), key=lambda each: each.is_proof, default=None)


def _objections(
    sizes: Mapping[str, int], verdicts: Mapping[str, FileVerdict]
) -> Iterator[Objection]:
    final = [key for key in sizes if not has_temporary(posixpath.basename(key))]
    for key in sorted(sizes.keys() - final):
        yield Objection("it has a temporary name", key)
    if problem := objection(final):
        yield Objection(problem, is_proof=True)
    if sizes and not any(sizes.values()):
        yield Objection("it is empty" if len(sizes) == 1 else "all its files are empty")
    for key, verdict in sorted(verdicts.items()):
        if verdict.problem:
            yield Objection(verdict.problem, key, verdict.is_proof)
        for name in verdict.names:
            size = sizes.get(posixpath.normpath(posixpath.join(posixpath.dirname(key), name)))
            if not size:
                state = "does not exist" if size is None else "is empty"
                yield Objection(f"it refers to {name}, which {state}", key, is_proof=True)
