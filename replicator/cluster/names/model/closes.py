"""Decides what a close or an fsync publishes. Pure.

Invariant: a close that can fail discards no edit and no slice of another node. If it replaces another whole save, or
its program has ended, it warns. The merger keeps the loser aside if it can be read.
"""

import enum
from typing import NamedTuple

from replicator.cluster.names.model.records import Record
from replicator.cluster.names.model.version_origins import Origin


class Publication(enum.Enum):
    NOTHING = enum.auto()  # the newest version stays
    PUBLISH = enum.auto()  # the file becomes the newest version, as it is here
    MERGE = enum.auto()  # its changes are applied to the newest version (fs.posix.slices)
    DISPLACE = enum.auto()  # like PUBLISH, but changes of another node are lost, and reported
    REFUSE = enum.auto()  # the call fails with ESTALE, and the loss of its changes is reported
    FENCED = enum.auto()  # like NOTHING, but a new file gets another name


class Close(NamedTuple):
    """The facts about the writers of one node id."""

    rival: Record | None  # the newest version, unless they have begun with it or written it
    is_changed: bool = True
    is_log: bool = False
    adds_lines: bool = False  # a log that was opened with O_APPEND, and not truncated
    is_emptied: bool = False  # truncated to no bytes, and not published since
    is_rewrite: bool = False  # opened with O_TRUNC, and by no writer that keeps the contents
    is_resized: bool = False  # since it was published
    has_gaps: bool = False  # parts of it were not written
    is_seen: bool = True  # each write has passed through the worker, so the gaps are no guess
    is_short_text: bool = False  # and the rival is short too
    is_fenced: bool = False  # opened under a lease that has ended
    is_syncing: bool = False
    can_merge: bool = True  # a program has the file open
    has_merge_failed: bool = False


def decide_close(close: Close) -> Publication:
    rival = close.rival
    if rival is None:
        return Publication.PUBLISH
    if not close.is_changed:
        return Publication.NOTHING  # a database that was opened for writing, and only read
    if close.is_log:
        if close.adds_lines and close.can_merge and not close.has_merge_failed:
            return Publication.MERGE  # all ranks have a logging.FileHandler for train.log
        return Publication.PUBLISH  # its mark reports lost lines

    is_whole = close.is_emptied or close.is_rewrite
    if close.is_fenced or not close.can_merge:
        if close.is_syncing and not is_whole:
            return Publication.REFUSE
        if close.is_fenced:
            return Publication.FENCED
        return Publication.PUBLISH if is_whole else Publication.DISPLACE

    if close.has_merge_failed:
        # Two ranks have stored different arrays through numpy.memmap(mode="w+"): the later one wins.
        is_second_save = is_whole and close.is_seen and not rival.is_edit
        return Publication.DISPLACE if is_second_save else Publication.REFUSE

    # Versions from 0.5.0 have only their origin.
    is_edited = rival.is_edit or (Origin.EDITED in rival.origin and not rival.has_parts)
    may_be_slices = is_edited or rival.has_parts or close.has_gaps
    if close.is_rewrite and may_be_slices and not is_edited and rival.size:
        return Publication.MERGE  # all ranks open with "wb", and then seek to their slices
    if close.is_emptied:
        if not (may_be_slices and rival.size):
            return Publication.PUBLISH  # each rank writes config.json
        if close.is_short_text:
            return Publication.DISPLACE  # each rank writes args.txt, and then appends to it
        return Publication.REFUSE  # rank 0 has emptied an array, which the others could not see yet
    if close.is_rewrite and close.is_resized and not may_be_slices:
        return (
            Publication.PUBLISH
        )  # `command > file` on two nodes: the shell's close has published a part
    # Ranks write their slices. Rank 0 may have created and sized the file, and kept it open.
    return Publication.MERGE
