"""Tells a final model from a save that a job can resume from. Pure."""

import posixpath
import re
from collections.abc import Mapping

from fs.checkpoints.completeness import role_of
from fs.checkpoints.vocabulary import is_tracker

_OPTIMIZER = re.compile(r"(?<![a-z])(?:optim|opt(?![a-z]|-\d)|zero_pp_rank)", re.IGNORECASE)
_OF_TRAINER = re.compile(r"(?:pytorch_|adapter_)?model(?:-\d+-of-\d+)?\.(?:safetensors|bin)")


def is_final_model(checkpoint: Mapping[str, int], later: Mapping[str, int]) -> bool:
    """Returns whether *later* weights lack the optimizer of a checkpoint, however small that is.

    Both have sizes by path, relative to the run.
    """
    names = set(map(posixpath.basename, later))
    if any(_OPTIMIZER.search(name) or is_tracker(name) for name in names):
        return False
    top = posixpath.commonpath(
        list(map(posixpath.dirname, checkpoint))
    )  # it may be named opt_step_5
    own = {
        path: size for path, size in checkpoint.items() if not _OPTIMIZER.search(path[len(top) :])
    }
    own_names = set(map(posixpath.basename, own))
    if "trainer_state.json" in own_names and any(map(_OF_TRAINER.fullmatch, names)):
        return True  # the Trainer resumes only from its checkpoints, also with save_only_model
    if len(own) in (0, len(checkpoint)):
        return False
    # final/model.pt after step_5/model.pt, or final.pt that is nearer to its size than to that of the whole save
    has_same_names = set(map(role_of, names)) <= set(map(role_of, own_names))
    return has_same_names or 2 * sum(later.values()) < sum(own.values()) + sum(checkpoint.values())
