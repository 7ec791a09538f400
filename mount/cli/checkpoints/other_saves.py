"""Finds the files that may be saves, although they belong to no numbered checkpoint of their run. Pure.

Paths are relative to the run. Invariant: a large file of an unknown kind may be a save.
"""

import posixpath
import re
from collections import Counter
from collections.abc import Container, Mapping

from fs.checkpoints.exports import is_final_model
from fs.checkpoints.frameworks import FINAL_MARKERS
from fs.checkpoints.kinds import LOG, POINTER, SMALL_BYTES, WEIGHTS, kind_of
from fs.checkpoints.learning import is_named_like_data
from fs.checkpoints.names import is_average, is_best, is_temporary, recognise
from fs.checkpoints.vocabulary import is_tracker
from mount.protocol.answers import FileReport

Files = Mapping[str, FileReport]

# A job may write one state twice, as step=100.ckpt and as last.ckpt. The second file takes at most this long.
TWIN_NS, TWIN_NS_PER_BYTE = 500 * 10**6, 5
# of the size of a checkpoint: a smaller file is an export; one named like last.pt is a pointer
SAVE_SHARE, POINTER_SHARE = 0.9, 0.1
_EXPORTS = ".onnx", ".gguf"
_NO_STATE = re.compile(
    r"(?:^|/)\.git/|\.(?:pyc?|ipynb|sh|md|txt|ya?ml|toml|ini|cfg|gin|lock|pid|patch|diff|html|pdf"
    r"|png|jpe?g|gif|svg|mp[34]|wav)$",
    re.IGNORECASE,
)
_STATE = re.compile(r"checkpoint|ckpt|snapshot|(?<![a-z])state|model\.", re.IGNORECASE)
_STATE_OR_DATA = ".npy", ".zip", ".joblib"


def _is_staged(path: str) -> bool:
    """Returns whether a file awaits its final name: last.pt.tmp or step_5.tmp/model.pt, but not tmp/last.pt."""
    *directories, name = path.split("/")
    numbered = (part for part in (*directories, name) if re.search(r"\d", part))
    return any(map(is_temporary, numbered)) or (is_temporary(name) and kind_of(name) is not WEIGHTS)


def _is_named_like_state(path: str) -> bool:
    name = posixpath.basename(path)
    if _STATE.search(name) or recognise(path) is not None:
        return True
    is_data = is_named_like_data(name) and is_named_like_data(path)
    return name.lower().endswith(_STATE_OR_DATA) and not is_data


def holds_data(path: str, entry: FileReport) -> bool:
    """Returns whether a file is named like weights, or is large and of no kind that people read."""
    if entry.kind != "file" or kind_of(path) is LOG or _is_staged(path):
        return False
    if re.match(r"\..+\.conflict-", posixpath.basename(path)):
        return False
    if entry.size_bytes > SMALL_BYTES and path.endswith((".txt", ".json")):
        return _STATE.search(posixpath.basename(path)) is not None  # LightGBM and XGBoost save text
    if _NO_STATE.search(path):
        return False
    is_large = entry.size_bytes > SMALL_BYTES and not path.endswith((".db", ".sqlite"))
    return is_large or kind_of(path) is WEIGHTS


def may_be_save(path: str, entry: FileReport) -> bool:
    """Returns whether a job may resume from a file or a symlink: state.json, but not config.json."""
    if entry.size_bytes and holds_data(path, entry):
        return True
    if not entry.size_bytes or kind_of(path) is LOG or _is_staged(path) or _NO_STATE.search(path):
        return False
    if kind_of(path) in (WEIGHTS, POINTER) or path.lower().endswith(_STATE_OR_DATA):
        return True
    return _is_named_like_state(path) or bool(FINAL_MARKERS.fullmatch(posixpath.basename(path)))


def saved_ns(checkpoint: Files) -> int:
    """Returns the time of the last data file. An evaluator may add its results much later."""
    data = [entry for path, entry in checkpoint.items() if holds_data(path, entry)]
    return max((entry.mtime_ns for entry in data or checkpoint.values()), default=0)


def later_saves(checkpoint: Files, steps: Container[tuple[int, ...]], others: Files) -> list[str]:
    """Returns the files among *others* that may hold a later state than a numbered checkpoint, the newest first.

    After step_100.pt, these are last.ckpt, an equally large state.pt, and resumed/step_200.pt. They are not best.pt,
    avg.pt, model.onnx, weights without their optimizer, eval/embeddings.pt, or ema/step_100.pt, which has one of the
    *steps* of the run.
    """
    if not checkpoint:
        return []
    total_bytes = sum(entry.size_bytes for entry in checkpoint.values())
    since_ns = saved_ns(checkpoint) + TWIN_NS + total_bytes * TWIN_NS_PER_BYTE
    is_blend = all(is_average(path.partition("/")[0]) for path in checkpoint)
    later = {}
    for path, entry in others.items():
        group = recognise(path)
        is_known_step = group is not None and group.numbers in steps
        is_side_copy = is_known_step or any(map(is_best, path.split("/")))
        is_side_copy |= not is_blend and any(map(is_average, path.split("/")))
        # an earlier last.pt has the optimizer that iter-3000-avg-3.pt lacks
        is_source = is_blend and is_tracker(path) and total_bytes < SAVE_SHARE * entry.size_bytes
        if (
            (is_source or entry.mtime_ns > since_ns)
            and holds_data(path, entry)
            and not is_side_copy
        ):
            later[path] = entry
    (_, suffix), usual_bytes = _sizes_by_kind(checkpoint).most_common(1)[0]
    sizes, names, saves = _sizes_by_kind(later), set(map(posixpath.basename, checkpoint)), []
    own = {path: entry.size_bytes for path, entry in checkpoint.items()}
    by_folder: dict[str, dict[str, int]] = {}
    for path, entry in later.items():
        by_folder.setdefault(posixpath.dirname(path), {})[path] = entry.size_bytes
    final = {folder for folder, files in by_folder.items() if is_final_model(own, files)}
    for path in later:
        kind = _sort_of(path)
        is_beside = "/" not in path or posixpath.basename(path) in names
        is_state = _is_named_like_state(path) and not path.endswith(_EXPORTS)
        is_alike = is_state or (is_beside and kind[1] == suffix)
        is_alike &= sizes[kind] >= SAVE_SHARE * usual_bytes
        is_alike &= kind[0] not in final or recognise(path) is not None
        is_named = any(map(is_tracker, path.split("/")))
        if is_alike or (is_named and sizes[kind] >= POINTER_SHARE * usual_bytes):
            saves.append(path)
    return sorted(saves, key=lambda path: -later[path].mtime_ns)


def can_replace(checkpoint: Files, path: str, entry: FileReport) -> bool:
    """Returns whether code that loads a numbered checkpoint can load a later file instead, such as last.ckpt."""
    if len(checkpoint) != 1 or not is_tracker(path):
        return False
    [(own_path, own)] = checkpoint.items()
    return _sort_of(own_path) == _sort_of(path) and entry.size_bytes >= SAVE_SHARE * own.size_bytes


def _sort_of(path: str) -> tuple[str, str]:
    return posixpath.dirname(path), posixpath.splitext(path)[1]


def _sizes_by_kind(files: Files) -> Counter[tuple[str, str]]:
    sizes: Counter[tuple[str, str]] = Counter()
    for path, entry in files.items():
        sizes[_sort_of(path)] += entry.size_bytes
    return sizes
