"""The table of frameworks: how each names its checkpoints, points to them and marks them as finished. Pure.

All names are regular expressions that match a whole file name.
"""

import json
import posixpath
import re
from collections.abc import Iterable
from typing import NamedTuple


class LastFile(NamedTuple):
    """A directory with a file *sign* is unfinished until it has a file *last*.

    *directory* and a file *beside* it show that the framework has written *sign*, if other programs use that name too.
    """

    sign: str
    last: str
    objection: str
    directory: str = ".*"
    beside: str = ".*"


class Framework(NamedTuple):
    """The conventions of one framework.

    words: stand before the step number in the name of a checkpoint
    signs: files which show that a numbered directory is a checkpoint, whatever its name
    trackers: files and symlinks beside the checkpoints that name the newest save
    tracked: (file in a checkpoint, literal name of the tracker without which the framework cannot load it)
    indexes: files that list other files of their directory
    final: written at the top of a checkpoint after all ranks have finished
    unfinished: exists only while a save is in progress
    """

    name: str
    words: str = ""
    signs: str = ""
    trackers: str = ""
    tracked: tuple[str, str] | None = None
    indexes: str = ""
    last_file: LastFile | None = None
    final: str = ""
    unfinished: str = ""


ITERATION_TRACKER = "latest_checkpointed_iteration.txt"

FRAMEWORKS = (
    Framework(
        "plain PyTorch",
        words="step|iteration|iter|checkpoint|ckpt|epoch|batch",
        trackers=r"(?:(?:checkpoint|ckpt|model)[-_])?(?:latest|last|newest|current)"
        r"(?:[-_](?:checkpoint|ckpt|model|step|iter|iteration|epoch))?(?:\.[a-z]+)*",
    ),
    Framework(
        "DCP",
        signs=r"\.metadata|__\d+_\d+\.distcp",
        indexes=r"\.metadata",
        last_file=LastFile(
            r".*\.distcp",
            r".*\.metadata",  # also __0.metadata without collectives, and Paddle's 0.metadata
            "there are .distcp files and no .metadata, which DCP writes last",
        ),
        final=r"\.metadata",
    ),
    Framework(
        "Trainer",
        words="checkpoint",
        indexes=r".*\.index\.json",
        last_file=LastFile(
            r"training_args\.bin",
            r"trainer_state\.json",
            "there is no trainer_state.json, which the Trainer writes last",
            directory=r"checkpoint-\d+",
        ),
        final=r"trainer_state\.json",
    ),
    Framework(
        "Accelerate",
        words="checkpoint",
        last_file=LastFile(
            r"optimizer\.bin",
            r"random_states_.*|trainer_state\.json",
            "there is no random_states_0.pkl, which Accelerate writes last",
            beside=r"model\.safetensors.*|pytorch_model.*",
        ),
    ),
    Framework("Lightning", words="epoch|step", trackers=r"last(?:-v\d+)?\.ckpt"),
    Framework(
        "DeepSpeed",
        words="global[_-]?step",
        trackers="latest",
        tracked=(r".*_model_states\.pt", "latest"),
    ),
    Framework(
        "Megatron",
        words="iter",
        trackers=re.escape(ITERATION_TRACKER),
        tracked=(r"model_optim_rng\.pt", ITERATION_TRACKER),
    ),
    Framework("verl", words="global[_-]?step", trackers=re.escape(ITERATION_TRACKER)),
    Framework("NeMo", words="epoch|step", unfinished=".*-unfinished"),
    Framework("Composer", words="ep|ba", trackers=r"latest-rank\d+(?:\.[a-z0-9]+)*"),
    Framework("mmengine", words="epoch|iter", trackers="last_checkpoint"),
    Framework("Ray Train", words="checkpoint", trackers=r"checkpoint_manager_snapshot\.json"),
    Framework(
        "Orbax",
        signs=r"_CHECKPOINT_METADATA|commit_success\.txt",
        final=r"commit_success\.txt",
    ),
    Framework(
        "TensorFlow",
        words="ckpt",
        trackers="checkpoint",
        last_file=LastFile(
            r".*\.data-\d+-of-\d+",
            r".*\.index",
            "there is no .index file, which TensorFlow writes last",
        ),
    ),
)


def _any_of(patterns: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(dict.fromkeys(filter(None, patterns))))


WORDS = _any_of(framework.words for framework in FRAMEWORKS)
SIGNS = _any_of(framework.signs for framework in FRAMEWORKS)
TRACKERS = _any_of(framework.trackers for framework in FRAMEWORKS)
INDEXES = _any_of(framework.indexes for framework in FRAMEWORKS)
FINAL_MARKERS = _any_of(framework.final for framework in FRAMEWORKS)
_LAST = re.compile(r"-last(\.ckpt)?$")


def name_to_resume(path: str, newer: Iterable[str]) -> str:
    """Returns the path that a checkpoint needs once the paths *newer* are gone; "" if its own will do.

    NeMo resumes only from a checkpoint whose name ends in "-last".
    """
    ending = next(filter(None, map(_LAST.search, newer)), None)
    return path.removesuffix(".ckpt") + ending[0] if ending and not _LAST.search(path) else ""


def without_newer(text: str, chosen: str, newer: Iterable[str]) -> str | None:
    """Returns the list of checkpoints that Ray Train keeps, up to the entry *chosen*. None: *text* is no such list."""
    leaving = set(map(posixpath.basename, newer))
    try:
        state = json.loads(text)
        results = {result["checkpoint_dir_name"]: result for result in state["checkpoint_results"]}
        state["latest_checkpoint_result"] = results[posixpath.basename(chosen)]
    except ValueError, KeyError, TypeError, RecursionError:
        return None
    if any(
        isinstance(value, list) and value
        for key, value in state.items()
        if key != "checkpoint_results"
    ):
        return None  # other lists may depend on this one
    state["checkpoint_results"] = [
        result for name, result in results.items() if name not in leaving
    ]
    return json.dumps(state)
