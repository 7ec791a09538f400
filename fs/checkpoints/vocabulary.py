"""The words and suffixes by which programs name weights, logs, trackers and results. Pure.

To learn what a file is, ask `kind_of` (fs.checkpoints.kinds), which weighs these tests against each other.
"""

import posixpath
import re

from fs.checkpoints.frameworks import TRACKERS


def any_word(words: str) -> re.Pattern[str]:
    return re.compile(rf"(?<![a-z])(?:{words})(?![a-z])", re.IGNORECASE)


SAVE_WORD = any_word("checkpoint|ckpt")
_SAMPLES = any_word(
    "samples?|images|imgs|plots|preds|predictions|generations|generated|rollouts"
    r"|history(?=[-_\d]*\.\w+$)"  # history.pkl, but not history_encoder.pt
)
_REPORT = any_word("eval|results?|metrics|trace|profile")
_OPTIMIZER = re.compile(r"(?<![a-z])opt(?:ims?|imi[sz]ers?|_state)?(?![a-z-])[^/]*/?$", re.I)
_MARKER = re.compile(r"done|success|commit|complete|finish|ready|meta|manifest", re.IGNORECASE)
_MEDIA = re.compile(
    r".*\.(?:png|jpe?g|gif|webp|bmp|svg|pdf|html|mp[34]|webm|wav|flac)", re.IGNORECASE
)
_WEIGHTS = re.compile(
    r".*\.(?:pth?|pth?\.tar|ckpt|safetensors|distcp|bin|h5|hdf5|keras|pkl|pickle|npz|msgpack|nemo"
    r"|gguf|onnx|pdparams|pdopt|data-\d+-of-\d+)"
)
LOG_NAME = re.compile(
    r".*\.(?:log|out|err|stdout|stderr|wandb)(?:\.[-\d_]+|\.rank\d+)?|.*\.tfevents\..*"
    r"|(?:.*[-_.])?(?:logs?|stdout|stderr)(?:[-_.\d].*)?\.txt(?:\.rank\d+)?"
    r"|(?:.*[-_.])?log\.json|log|stdout|stderr|(?:out|output|progress)\.txt",
    re.IGNORECASE,
)
_TABLE = re.compile(r".*\.(?:csv|tsv|jsonl|ndjson)|(?:scalars|result)\.json", re.IGNORECASE)
_TEXT_LOG = re.compile(
    r"(?:^|/)(?:(?:[^/]*[-_.])?"
    r"(?:train(?:ing)?(?:log)?|loss(?:es)?|metrics|history|results|stats|logfile|logging)\.txt"
    r"|logs?/(?![^/]*(?:latest|last|best|newest|current))[^/]*\.txt"
    r"|log\.\d+|[^/]+\.[oe]\d+)$",  # the last: output of PBS and Grid Engine
    re.IGNORECASE,
)


def has_weights_suffix(key: str) -> bool:
    return _WEIGHTS.fullmatch(key.rpartition("/")[2]) is not None


def is_optimizer(key: str) -> bool:
    """Returns True for optim.pt and optimizer/, which are no save without a model."""
    return _OPTIMIZER.search(key) is not None


def is_log(key: str) -> bool:
    """Returns whether a file is named like a text log, a table of metrics, or a file of TensorBoard or wandb."""
    name = key.rpartition("/")[2]
    if LOG_NAME.fullmatch(name) or _TABLE.fullmatch(name) or _TEXT_LOG.search(key):
        return True
    # jobs also save checkpoints in the directory "files" of a wandb run
    below = f"/{key}".partition("/wandb/")[2]
    is_internal = below.startswith(("run-", "offline-run-")) and "/files/" not in below
    return bool(name) and (is_internal or name.startswith("wandb-")) and not has_weights_suffix(key)


def is_tracker(key: str) -> bool:
    """Returns whether a pointer with this name means the newest save. `last.ckpt` may also be a save itself."""
    return TRACKERS.fullmatch(posixpath.basename(key).lower()) is not None and not is_log(key)


def is_named_like_marker(key: str) -> bool:
    return _MARKER.search(posixpath.basename(key)) is not None


def is_result(key: str) -> bool:
    """Returns whether a file is named like the result of a validation, such as preds_5.npz or metrics.json."""
    name = key.rpartition("/")[2]
    is_counter = SAVE_WORD.search(name) or "=" in name  # step=5-consumed_samples=640.ckpt
    is_report = bool(_REPORT.search(name)) and not has_weights_suffix(name)
    return is_report or bool(_SAMPLES.search(name) and not is_counter)


def holds_results(parent: str, name: str, key: str, *, is_directory: bool) -> bool:
    """Returns whether a numbered *name* in a key holds samples or measurements instead of the state of the job."""
    is_viewed = _MEDIA.fullmatch(key) or _TABLE.fullmatch(key)
    if is_viewed and (not is_directory or _SAMPLES.fullmatch(parent.rpartition("/")[2])):
        return True
    if name.endswith((".txt", ".json")):  # step_510_samples.txt
        return bool(_REPORT.search(name) or _SAMPLES.search(name))
    if "=" in name and (is_directory or has_weights_suffix(name)):
        return False  # eval_loss=0.4-step=100.ckpt
    is_report = _REPORT.match(name) and not has_weights_suffix(name)
    return bool(is_report or _SAMPLES.match(name))
