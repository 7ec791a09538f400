"""Tells the first node of a step where the others are, and whether all can mount.

    place.SESSION.NODE,ADDRESS,HINDERED=PLACE=FREE    ADDRESS: of its trial ports. HINDERED is 1 if the text has an
                                                      obstacle. FREE is 1 if no start has the lock of that place
    surveyed.SESSION.NODE                             the first node has tried all ports

Invariant: one note has all findings of a node, and the first node waits for all notes. So timing does not change the
result.
"""

import contextlib
import secrets
import socket
from typing import NamedTuple

from fs.errors import CkptfsError
from mount.config.settings import Settings
from mount.console.output import unicode_text
from mount.run.claiming.claim import place_of
from mount.run.meeting.meeting import Meeting
from mount.run.node import places
from mount.run.scheduler.step import FLAGS_REMEDY
from mount.system.run_dir import RunDir

OTHERS = "the other nodes"


class Survey(NamedTuple):
    """*free*: the *places* without a lock. *obstacle*: why the step cannot mount, and the remedy; or ""."""

    places: frozenset[str] = frozenset()
    free: frozenset[str] = frozenset()
    obstacle: str = ""


class _Report(NamedTuple):
    words: str
    address: str
    is_hindered: bool
    place: str
    is_free: bool


def survey_nodes(meeting: Meeting, run: RunDir, settings: Settings, obstacle: str) -> Survey:
    """Returns an empty survey, except on the first node. *obstacle*: of this node. Raises CkptfsError, OSError."""
    try:
        is_free, place = places.is_free(run), place_of(run)
    except CkptfsError, OSError:
        if not obstacle:
            raise
        is_free, place = True, secrets.token_hex(8)  # it has no runtime directory
    if len(meeting.nodes) == 1:
        return Survey(frozenset([place]), frozenset([place] * is_free), obstacle)
    from mount.run.claiming import ports  # slow to import

    first, whom, contact, address = meeting.first, f"node {meeting.first}", "", ""
    # except under Slurm, a node's name in the meeting ends in its rank
    here = f"on node {meeting.node if meeting.step.step else socket.gethostname()}"
    if not meeting.is_first:
        meeting.wait_until(whom, lambda: first in _reports(meeting))
        contact = _reports(meeting)[first].address
        obstacle = obstacle or ports.why_unreachable(settings, {first: contact})
    with contextlib.ExitStack() as stack:
        if not obstacle and (meeting.is_first or contact):
            try:
                address = stack.enter_context(ports.listening(settings, contact))
            except CkptfsError as error:
                if is_free:  # otherwise the last job may still have the --port
                    obstacle = str(error)
        words = f"{meeting.node},{address},{bool(obstacle):d}={place}={is_free:d}"
        meeting.post("place", words, obstacle and unicode_text(f"{here}, {obstacle}"))
        if not meeting.is_first:
            meeting.wait_until(whom, lambda: not address or meeting.posted("surveyed"))
            return Survey()
        meeting.wait_until(OTHERS, lambda: meeting.nodes <= _reports(meeting).keys())
    reports = _reports(meeting)
    taken = frozenset(report.place for report in reports.values())
    addresses = {node: reports[node].address for node in meeting.nodes - {first}}
    if hindered := sorted(node for node in reports if reports[node].is_hindered):
        more = f" (and {len(hindered) - 1} more)" * (len(hindered) > 1)
        text = meeting.await_text("place", reports[hindered[0]].words)
        obstacle = text.replace(",", f"{more},", 1)
    elif len(taken) < len(reports):
        obstacle = f"the launcher has started several ranks on a node, and does not say how many; {FLAGS_REMEDY}"
    elif text := ports.why_unreachable(settings, addresses):
        obstacle = f"{here}, {text}"
    meeting.post("surveyed", first)
    return Survey(taken, frozenset(one.place for one in reports.values() if one.is_free), obstacle)


def _reports(meeting: Meeting) -> dict[str, _Report]:
    reports = {}
    for words in meeting.posted("place"):
        head, place, free = words.split("=")
        node, address, hindered = head.split(",")
        reports[node] = _Report(words, address, hindered == "1", place, free == "1")
    return reports
