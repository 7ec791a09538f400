"""Says what the files of a checkpoint show against it. The keeper and all commands ask here. Pure.

Invariant: an objection is either proof that no program can load the checkpoint, or a doubt. Commands call a checkpoint
with either one not complete. A recovery acts only on proof.
"""

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from fs.checkpoints.completeness import objection
from fs.checkpoints.formats import DCP_SHARD, Read, examine, has_format, is_torn
from fs.checkpoints.names import has_temporary
from fs.checkpoints.vocabulary import has_weights_suffix

_INDEXES = (".metadata", ".index.json", "_state.json")  # other JSON files need not be documents
_SHARD_NUMBER = re.compile(r"-\d+-of-\d+(?=\.[^/]+$)")


@dataclass(frozen=True, slots=True)
class FileVerdict:
    """The contents of a file. *names*: the files beside it that it refers to.

    *is_whole*: its format shows that nothing is missing. A shard of DCP cannot: more tensors might follow.
    """

    problem: str = ""
    is_proof: bool = False
    names: tuple[str, ...] = ()
    # not compared, so that each verdict that cannot object equals FileVerdict()
    is_whole: bool = field(default=False, compare=False)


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
    if found is None:
        return FileVerdict()
    if not found.problem:
        return FileVerdict(names=found.names, is_whole=found.is_checked and found.kind != DCP_SHARD)
    is_needed = (can_prove(key) or not key.endswith(".json")) if size else key.endswith(_INDEXES)
    is_proof = is_needed and bool(is_torn(name, size, read))
    if not (is_proof or has_format(name)):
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
    indexes = {key: verdict.names for key, verdict in verdicts.items() if verdict.names}
    if problem := objection(_without_indexed(final, indexes)):
        yield Objection(problem, is_proof=True)
    if sizes and not any(sizes.values()):
        yield Objection("it is empty" if len(sizes) == 1 else "all its files are empty")
    for key, verdict in sorted(verdicts.items()):
        if verdict.problem:
            yield Objection(verdict.problem, key, verdict.is_proof)
        for name in () if _is_superseded(key, sizes) else verdict.names:
            if name.startswith(("/", "../")):
                continue  # it may lie in another checkpoint, as frozen weights do
            size = sizes.get(_beside(key, name))
            if not size:
                state = "does not exist" if size is None else "is empty"
                yield Objection(f"it refers to {name}, which {state}", key, is_proof=True)


def _without_indexed(keys: list[str], indexes: Mapping[str, tuple[str, ...]]) -> list[str]:
    """Leaves out the shards about which an index knows more than their names do.

    An index may skip model-00002-of-00003.safetensors, and .metadata may name rank_0/__0_0.distcp.
    """
    named = {
        _SHARD_NUMBER.sub("-#", _beside(key, name))
        for key, names in indexes.items()
        for name in names
    }
    return [key for key in keys if _SHARD_NUMBER.sub("-#", key) not in named] if named else keys


def _is_superseded(index: str, sizes: Mapping[str, int]) -> bool:
    """Returns whether transformers ignores an index. save_pretrained leaves the old one when it stops sharding."""
    preferred = {
        "model.safetensors.index.json": ("model.safetensors",),
        "pytorch_model.bin.index.json": (
            "model.safetensors",
            "model.safetensors.index.json",
            "pytorch_model.bin",
        ),
    }
    return any(
        sizes.get(_beside(index, name)) for name in preferred.get(posixpath.basename(index), ())
    )


def _beside(key: str, name: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(key), name))
