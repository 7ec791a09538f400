"""Keeps the saves that lack a silent rank (replicator.saves.evidence.silent_ranks) out of all cuts, even forced ones.

Invariant: only the end of the mount, or a `ckptfs wait` after the end of their job, uploads their pointers.
"""

from collections.abc import Mapping

from fs.policy.series import UploadAction, UploadDecision
from fs.threads import in_slices
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.scheduler import Schedule

LACKS_RANK = UploadDecision(UploadAction.HOLD, "its save lacks a rank whose node is silent")


async def keys_without_rank(schedule: Schedule, changes: Mapping[str, Difference]) -> set[str]:
    """Returns the keys of the changes that would put such a save in the place of a whole one."""
    book, keys = schedule.book, set[str]()
    for series in [] if schedule.draining else list(book.series.values()):
        if (rank := series.silent_rank) is None:
            continue
        if schedule.awaited and not series.deaths and all(one.ended_ns for one in rank.savers):
            continue
        # `latest`, meta.json and rank_0.pt keep the versions of the whole save.
        whole, companions = rank.whole, series.record.companions.values()
        fixed = {*series.trackers, *(() if whole.label else (*whole.names, *whole.written))}
        fixed.update(one.key for files in companions for one in files if one.key[-1] != "/")
        began_ns = whole.first_ns
        async for found in in_slices(list(changes.values())):
            place, new = book.locate(found.key), found.new
            if place and place.group and place.series == series.record.name:
                # RAM or fsync(2) may wait for a shard, which replaces nothing without its marker.
                is_urgent = found.is_data and (found.forced or schedule.has_memory_pressure)
                is_later = new is not None and new.attr.mtime_ns > began_ns
                is_held = is_later and not (
                    is_urgent or book.is_complete(place.series, place.label)
                )
            else:
                is_held = found.key in fixed and (not new or new.attr.mtime_ns > rank.since_ns)
            # A wait inside a save of rank_0/ and rank_1/ uploads the shards, as in any other layout.
            is_awaited = rank.is_only_late and found.is_data and bool(schedule.awaited)
            if is_held and not (found.is_output or is_awaited):
                keys.add(found.key)
    return keys
