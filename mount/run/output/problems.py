"""Chooses the lines of `ckptfs status` that belong in the output of a job. Pure.

Invariants:
- A problem is news once. It is news again only after an absence of REPEAT_S. But a line that says "so ... wait:"
  is news once a minute.
- Lines that differ only in numbers are one problem, as are uploads that fail for one cause. But a time of day
  names an event, so each recovery is news.
"""

import re
from typing import Any

from mount.cli.status import report_lines

REPEAT_S, WAIT_REPEAT_S = 600, 60
MAX_KNOWN = 200
_WAIT = re.compile(r", so [a-z ]+ wait: ")
_TIME_OF_DAY = re.compile(r"\b\d\d:\d\d:\d\d\b")
# "step_5/a.pt", "3m 20s", "1.5 GiB", "2 files"
_NUMBERS = re.compile(r"(?:[^\s\d]*\d\S* ?)+(?:(?:[KMGT]iB|B|attempts?|changes?|files?)\b)?")


def problems_in(report: dict[str, Any], *, is_ending: bool = False) -> dict[str, str]:
    """Returns the problems in the status of a mount: for each kind, its first line. *is_ending*: nodes may leave."""
    # Each healthy save has writers, and files whose replicas are under way. A long wait for memory has a warning.
    report = report | {"writers": None}
    if "error" in report:
        report["error"] = f"the worker does not answer, so calls wait: {report['error']}"
    if cluster := report.get("cluster"):
        is_degraded = cluster["degraded"] and not is_ending
        report["cluster"] = cluster | {"under_replicated_files": 0, "degraded": is_degraded}
        if (
            cluster["etcd"] == "unreachable" and not cluster["waiting"]
        ):  # a warning says that calls wait
            report["cluster"]["etcd"] = "reachable"
    if not report.get("bootstrap", {}).get("has_quorum", True):
        del report["bootstrap"]  # its remedy is for operators; a job recovers its quorum by itself
    general = dict(report)
    if durable := report.get("durable"):
        troubles = durable["troubles"]
        outage = None if troubles else durable.get("outage")
        durable = durable | {"waiting_for_room": 0, "trouble_count": 0}
        report["durable"] = durable | {
            "troubles": [trouble | {"key": f"upload of {trouble['key']}"} for trouble in troubles],
            "outage": outage,
        }
        general["durable"] = durable | {
            "troubles": [_only_cause(trouble) for trouble in troubles],
            "outage": outage and _only_cause(outage),
        }
    problems: dict[str, str] = {}
    for (text, colour), (kind, _) in zip(report_lines(report), report_lines(general), strict=True):
        if colour and not text.startswith((" ", "...")):  # these continue a list
            times = "".join(_TIME_OF_DAY.findall(kind))
            problems.setdefault(_NUMBERS.sub("", kind) + times, text.removeprefix("warning: "))
    return problems


def _only_cause(failure: dict[str, Any]) -> dict[str, Any]:
    """Leaves "Disk quota exceeded" of "storing step_5/a.pt: Disk quota exceeded"."""
    return failure | {"key": "", "reason": failure["reason"].rpartition(": ")[2]}


class ProblemNews:
    """Follows the problems of one node. One that has ended at the next look, such as an election, is no news."""

    def __init__(self) -> None:
        self.unconfirmed: set[str] = set()
        self._seen_s: dict[str, float] = {}
        self._said_s: dict[str, float] = {}  # of the waits among them

    def take(
        self, problems: dict[str, str], now_s: float, *, is_last: bool = False
    ) -> dict[str, str]:
        """Returns the news among the present problems. *is_last*: no look follows that could confirm them."""
        self._seen_s = {
            kind: now_s if kind in problems else seen_s
            for kind, seen_s in self._seen_s.items()
            if kind in problems or now_s - seen_s < REPEAT_S
        }
        new = [kind for kind in problems if kind not in self._seen_s]
        new = new[: MAX_KNOWN - len(self._seen_s)]
        news = {kind: problems[kind] for kind in new if is_last or kind in self.unconfirmed}
        self.unconfirmed = set(new) - news.keys()
        self._seen_s |= dict.fromkeys(news, now_s)
        self._said_s = {kind: s for kind, s in self._said_s.items() if kind in self._seen_s}
        for kind, said_s in self._said_s.items():
            if kind in problems and now_s - said_s >= WAIT_REPEAT_S and not is_last:
                news[kind] = problems[kind]
        self._said_s |= {kind: now_s for kind, text in news.items() if _WAIT.search(text)}
        return news
