"""Groups files into checkpoints by the names that the frameworks use. Pure.

Invariants:
- A checkpoint is a directory with its contents, a single file, or several files side by side with the same words and
  numbers in their names (netG_epoch_5.pth and netD_epoch_5.pth).
- If directories that look like checkpoints are nested, the outermost one is the checkpoint.
- Files and directories with temporary names belong to no checkpoint, because they will be renamed.

Known names: step_N, global_stepN (DeepSpeed), checkpoint-N (transformers), iter_N (Megatron), epoch=E-step=N.ckpt
(Lightning), epN-baN (Composer), step-N (torchtitan), and a directory whose name ends in a number if
torch.distributed.checkpoint wrote it (.metadata, __0_0.distcp).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

_WORDS = "global[_-]?step|step|iteration|iter|checkpoint|ckpt|epoch|batch|ep|ba"
_NUMBERED = re.compile(rf"(?<![a-z])(?:{_WORDS})[-_=.]?(\d+)", re.IGNORECASE)
_LAST_NUMBER = re.compile(r"(\d+)$")
_DIGITS = re.compile(r"\d+")
_DCP_FILE = re.compile(r"\.metadata|__\d+_\d+\.distcp")
_TEMPORARY = re.compile(
    r"[._]?(?:tmp|temp)(?:[-_.].*)?|.*[-_.](?:tmp|temp|part|partial|incomplete)(?:[-_.].*)?|.*~|\..*\.sw.",
    re.IGNORECASE,
)


class Group(NamedTuple):
    """One checkpoint. *name* is its path, and *series* is the same path with "#" in place of the numbers.

    *directory* is the key of its parent directory ("" at the top). *last* is the last number in the name, as written.
    """

    series: str
    name: str
    directory: str
    last: str


def recognise(
    key: str,
    pattern: re.Pattern[str] | None = None,
    is_dcp: Callable[[str], bool] = lambda key: False,
) -> Group | None:
    """Returns the checkpoint that a key belongs to, or None.

    A *pattern* of the user replaces the known names. Its group "step", or else its first group, is the number. *is_dcp*
    returns whether torch.distributed.checkpoint wrote the directory with a key.
    """
    if pattern is not None:
        return _by_pattern(key, pattern)
    parts = key.rstrip("/").split("/")
    for position, part in enumerate(parts):
        if is_temporary(part):
            return None
        directory = "/".join(parts[:position])
        found = list(_NUMBERED.finditer(part))
        if found:
            return _group(directory, part[found[0].start() : found[-1].end()])
        rest = parts[position + 1 :]
        number = _LAST_NUMBER.search(part)
        if number is None or not (rest or key.endswith("/")):
            continue
        if (len(rest) == 1 and _DCP_FILE.fullmatch(rest[0])) or is_dcp(
            "/".join(parts[: position + 1])
        ):
            return _group(directory, part)
    return None


def _group(directory: str, text: str) -> Group:
    prefix = directory + "/" if directory else ""
    last = _DIGITS.findall(text)[-1]
    return Group(prefix + _DIGITS.sub("#", text), prefix + text, directory, last)


def _by_pattern(key: str, pattern: re.Pattern[str]) -> Group | None:
    match = pattern.search(key)
    if match is None:
        return None
    which: str | int = "step" if "step" in pattern.groupindex else min(1, pattern.groups)
    start, end = match.span(which)
    if start < 0:
        return None
    directory = key[:start].rpartition("/")[0]
    return Group(key[:start] + "#", key[:end], directory, key[start:end])


def is_temporary(name: str) -> bool:
    """Returns whether a file name is temporary, such as `model.pt.tmp`."""
    return _TEMPORARY.fullmatch(name) is not None


def has_temporary(key: str) -> bool:
    return any(is_temporary(part) for part in key.rstrip("/").split("/"))
