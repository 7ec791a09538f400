"""Tells the documented limits from other violations of the order. They are counted apart."""

from fs.checkpoints.names import is_log

IN_SWITCH, LIVE_LOG = LIMITS = "limit of a switch", "limit of a log"


def judge_with_limits(program, oracle, found, *, is_in_switch):
    """Like `oracle.judge`. *is_in_switch*: *found* is a plain store whose names were changing at the loss."""
    violation = oracle.judge(found)
    if violation is None or violation.rule != "order":
        return violation
    outputs = program.paths["stream"] | program.paths["array"] | program.paths["database"]
    ahead = behind = set()
    if is_in_switch:
        # No store changes two files at once. The data goes first, and so passes the last note of its progress.
        ahead, behind = outputs, oracle.replaced_paths() - outputs
        if (rest := oracle.judge(found, ahead, behind)) is None:
            return violation._replace(rule=IN_SWITCH)
        violation = rest._replace(text=f"{rest.text}, in a switch")
    # For `tail -f`, the lines of a log that is never synced pass a numbered checkpoint.
    logs = {path for path in outputs if is_log(path)} - oracle.synced_paths
    saves = {path for path in program.paths["saves"] if "last" not in path}
    if oracle.judge(found, ahead | logs, behind) or oracle.judge(found, ahead, behind | saves):
        return violation
    return violation._replace(rule=LIVE_LOG)


def faults_among(violations):
    return {place: one for place, one in violations.items() if one and one.rule not in LIMITS}
