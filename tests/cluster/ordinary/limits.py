"""Tells the documented limits from other violations of the order. They are counted apart."""

from os.path import dirname

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.names import recognise
from fs.checkpoints.vocabulary import is_log

LIMITS = "limit of a switch", "limit of a rotation", "limit of a log", "limit of a kept save"
IN_SWITCH, ROTATION, LIVE_LOG, KEPT_SAVE = LIMITS


def judge_with_limits(program, oracle, found, *, is_in_switch):
    """Like `oracle.judge`. *is_in_switch*: *found* is a plain store whose names were changing at the loss."""
    violation = oracle.judge(found)
    if violation is None or not (violation.rule == "order" or is_in_switch):
        return violation
    outputs = program.paths["stream"] | program.paths["array"] | program.paths["database"]
    outputs |= program.paths["lines"]
    ahead = behind = set()
    if is_in_switch:
        # No store changes two files at once. The data goes first, and so passes the last note of its progress.
        ahead, behind = outputs, oracle.replaced_paths() - outputs
        if (rest := oracle.judge(found, ahead, behind)) is None:
            return violation._replace(rule=IN_SWITCH)
        violation = rest._replace(text=f"{rest.text}, in a switch")
    # A checkpoint that the job has deleted may leave as soon as the store has a newer one.
    saves = {path for path in program.paths["saves"] if "last" not in path}
    newest = max((path for path in saves & found.keys() if "optimizer" in path), default="")
    ahead = ahead | {path for path in saves - found.keys() if dirname(path) < dirname(newest)}
    if oracle.judge(found, ahead, behind) is None:
        return violation._replace(rule=ROTATION)
    # For `tail -f`, the lines of a log that is never synced pass a numbered checkpoint.
    logs = {path for path in outputs if is_log(path)} - oracle.synced_paths
    if oracle.judge(found, ahead | logs, behind) or oracle.judge(found, ahead, behind | saves):
        return violation
    return violation._replace(rule=LIVE_LOG)


def judge_returns(oracle, found):
    """Like `oracle.judge_returns`. A deleted save stays in the store until a successor is known to be whole."""
    violation = oracle.judge_returns(found)
    weights = {path for path in found if kind_of(path, len(found[path]), in_save=True) is WEIGHTS}
    if violation and not oracle.judge_returns(found, kept=weights | set(filter(recognise, found))):
        return violation._replace(rule=KEPT_SAVE)
    return violation


def faults_among(violations):
    return {place: one for place, one in violations.items() if one and one.rule not in LIMITS}
