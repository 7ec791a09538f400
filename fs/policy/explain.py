"""Explains in words the effect of the upload rules on a path. Pure.

Invariant: the explanation covers every setting of the rule that applies, and nothing else.
"""

import msgspec

from fs.checkpoints.names import Group, has_temporary
from fs.policy.rules import NumberedRule, PersistMode, RetainMode

_ENDINGS = {1: "st", 2: "nd", 3: "rd"}


class Explanation(msgspec.Struct):
    """The rules for one path, in words. *rule*: its number, or 0. *checkpoint*: "" if the path belongs to none."""

    key: str
    rule: int
    label: str
    settings: str
    checkpoint: str = ""
    series: str = ""
    will: list[str] = []
    override: str = ""
    state: str = ""
    now: str = ""


def explain(key: str, numbered: NumberedRule, group: Group | None) -> Explanation:
    """Explains the effect of a rule on a file that belongs to the checkpoint *group*."""
    explanation = Explanation(key, numbered.number, numbered.label(), numbered.rule.text())
    if group is not None:
        explanation.checkpoint, explanation.series = group.name, group.series
    explanation.will = [_explain_upload(numbered, group, key), *_explain_settings(numbered, group)]
    return explanation


def _explain_upload(numbered: NumberedRule, group: Group | None, key: str) -> str:
    persist = numbered.persist
    if persist.mode is PersistMode.NEVER:
        return "never uploaded"
    if persist.mode is PersistMode.ALWAYS:
        return "uploaded as soon as it is closed"
    if group is None:
        if has_temporary(key):
            return "temporary name: uploaded after it is renamed to its final name"
        if persist.mode is PersistMode.INTERVAL:
            return f"not part of a checkpoint: uploaded, at most {numbered.rule.persist}"
        return "not part of a checkpoint: uploaded as soon as it is closed"
    whole = "the checkpoint is uploaded as a whole"
    if persist.mode is PersistMode.LATEST:
        return f"{whole} if it is still the newest when the previous upload is complete"
    if persist.mode is PersistMode.INTERVAL:
        return f"{whole} if it is the newest of its series when an upload is due ({numbered.rule.persist})"
    first, second = _ordinal(persist.nth), _ordinal(2 * persist.nth)
    return f"{whole} if it is the {first}, {second}, ... saved in its series"


def _ordinal(number: int) -> str:
    teens = number % 100 in (11, 12, 13)
    return f"{number}{'th' if teens else _ENDINGS.get(number % 10, 'th')}"


def _explain_settings(numbered: NumberedRule, group: Group | None) -> list[str]:
    rule = numbered.rule
    lines = []
    if numbered.by_group and group is not None:
        if numbered.persist.mode is PersistMode.NTH:
            lines.append("the other checkpoints of the series are not uploaded")
        else:
            lines.append("skipped if a newer checkpoint replaces it before that")
        lines.append("the last checkpoint of a job is uploaded when the job has ended")
    if rule.max_age and numbered.by_group:
        lines.append(
            f"the newest checkpoint is uploaded at the latest when data is {rule.max_age} old"
        )
    if numbered.retain.mode is not RetainMode.MIRROR and group is not None:
        lines.append(f"after it is deleted here, it {_explain_retention(numbered)}")
    elif numbered.retain.mode is not RetainMode.MIRROR:
        lines.append(f"after it is deleted here, retain = {rule.retain!r} keeps it in the trash")
    if rule.pin:
        lines.append("never evicted from memory")
    elif rule.keep and group is not None:
        lines.append(
            f"stays in memory while it is one of the newest {rule.keep} of its series, "
            "if anything else can be evicted"
        )
    if rule.fsync == "durable":
        lines.append("fsync returns when the file is uploaded, whatever persist says")
    elif rule.fsync == "local":
        lines.append("fsync returns at once, so synced bytes can be lost with their node")
    return lines


def _explain_retention(numbered: NumberedRule) -> str:
    retain = numbered.retain
    if retain.mode is RetainMode.ALL:
        return "stays in the store"
    if retain.mode is RetainMode.NTH:
        return f"stays in the store if it is {numbered.rule.retain} of its series"
    if retain.mode is RetainMode.LAST:
        return f"stays in the store while it is one of the newest {retain.newest} there"
    return f"stays in the store until {numbered.rule.retain} after its upload"
