"""Guesses from names which files are the state of a job, and which node will load them. Pure.

Invariant: nodes that see the same names divide them without overlap, and leave none out.
"""

import posixpath
import re
from collections.abc import Iterable
from typing import NamedTuple

from fs.checkpoints.completeness import role_of
from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_rank_directory
from fs.checkpoints.vocabulary import is_result

_STATE = re.compile(
    r"checkpoint|ckpt|snapshot|restart|resume|optim|distcp"
    r"|(?<![a-z])(?:state|save|last|latest|rank|cpt|chk|rst)(?![a-z])",
    re.IGNORECASE,
)
_MODEL = re.compile(r"model|weights", re.IGNORECASE)
_INPUT = re.compile(
    r"(?:^|/)(?:data|datasets?|corpus|features|cache)/|\.(?:bin|h5|hdf5|npz|pkl|pickle)$",
    re.IGNORECASE,
)
_SPARE = re.compile(r"(?<![a-z])(?:best|old|prev|previous|bak|backup)(?![a-z])", re.IGNORECASE)
_PART = re.compile(
    r"(?:model|optim|optimizer|ema|actor|critic|generator|discriminator)s?(?:_state)?"
)
_PIECE = re.compile(r"(?<!\.data)-\d+-of-\d+")  # each rank reads model-00001-of-00004.safetensors


class Share(NamedTuple):
    """The keys that the ranks of one node will read, and those that any rank may read."""

    own: list[str]
    common: list[str]


def in_order(names: Iterable[str]) -> list[str]:
    """Sorts names by their numbers, so that rank_10 follows rank_9."""
    return sorted(names, key=lambda name: (list(map(int, re.findall("[0-9]+", name))), name))


def by_role(keys: Iterable[str]) -> list[list[str]]:
    """Groups the keys that differ only in numbers."""
    roles: dict[str, list[str]] = {}
    for key in in_order(keys):
        roles.setdefault(role_of(key), []).append(key)
    return list(roles.values())


def share_of(keys: Iterable[str], position: int, nodes: int) -> Share:
    """Deals out the keys that differ only in numbers as launchers deal out ranks: neighbours to the same node."""
    share = Share([], [])
    for alike in by_role(keys):
        if len(alike) == 1 or _PIECE.search(name_of(alike[0])):
            share.common.extend(alike)
        else:
            share.own.extend(
                key for at, key in enumerate(alike) if at * nodes // len(alike) == position
            )
    return share


def name_of(key: str) -> str:
    return posixpath.basename(key.removesuffix("/"))


def is_state(key: str) -> bool:
    """Returns whether a file is named like a save: ckpt.pt and md.cpt, but not train.bin or data/shard_0.pt."""
    kind, name = kind_of(key), name_of(key)
    has_word = is_named_like_state(name) or _STATE.search(name) or _MODEL.search(name)
    is_weights = kind is WEIGHTS and (_STATE.search(key) or not _INPUT.search(key))
    return bool(has_word or is_weights) and kind is not LOG and not is_result(key)


def may_be_export(key: str) -> bool:
    """Returns whether a file may have only weights, as ema.pt and model.safetensors do."""
    return _STATE.search(name_of(key)) is None


def is_spare(key: str) -> bool:
    """Returns whether a job keeps a save beside the one from which it resumes: best.pt, state_prev.cpt."""
    return _SPARE.search(name_of(key)) is not None


def is_part(key: str) -> bool:
    """Returns whether a directory has only a part of each save, as rank_3/ and optimizer/ do."""
    name = name_of(key)
    return key.endswith("/") and (is_rank_directory(name) or _PART.fullmatch(name) is not None)


def names_in(arguments: Iterable[str]) -> list[str]:
    """Returns the words of a command that may be names of files or directories. Options and bare numbers are none."""
    words = (word for argument in arguments for word in re.split(r"[\s\"';,:()<>|&]+", argument))
    paths = (path for word in words for path in (word, word.partition("=")[2]))
    names = (name for path in paths if not path.isdecimal() for name in path.split("/"))
    return [name for name in dict.fromkeys(names) if name and not name.startswith("-")]
