"""Plans the recovery of one series after a loss. Pure.

Invariants:
- The newest checkpoint that is complete and can be read returns, with its pointers. Fixed names return together.
- Only checkpoints that the job could prefer to that one move aside: those with a lost file, and incomplete ones if
  the job was interrupted. Nothing is deleted.
- If no whole checkpoint can be named, nothing changes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from fs.checkpoints.keeping.records import Restoration, SavedFile, WholeSave
from fs.checkpoints.keeping.saves import Save, SaveHistory, SaveListing
from fs.types import NO_INODE


class Aftermath(NamedTuple):
    """The state after a loss. *is_interrupted*: a node that wrote the series is dead.

    *is_lost*: whether reading a file by its name fails. *can_return*: whether all files of a checkpoint have a copy.
    *accepted_ns*: a user has waited for the files that are not newer, so they stay unless they are lost or cut off.
    """

    is_interrupted: bool
    is_lost: Callable[[SavedFile], bool]
    can_return: Callable[[WholeSave], bool]
    accepted_ns: int = 0


def plan_recovery(
    history: SaveHistory,
    complete: Iterable[WholeSave],
    trackers: Mapping[str, SavedFile],
    damage: Aftermath,
) -> Restoration | None:
    """Returns the changes after which the job finds a whole checkpoint; None: none are needed, or none help.

    *complete*: all known checkpoints. *trackers*: the pointers that exist now. New inodes have number 0.
    """
    saves = [save for save in history.saves if history.current.get(save.label) is save]
    broken = [save for save in saves if _is_broken(save, damage)]
    if not (broken or damage.is_interrupted or any(map(damage.is_lost, trackers.values()))):
        return None
    known = sorted(complete, key=lambda checkpoint: checkpoint.saved_ns, reverse=True)
    back = next(filter(damage.can_return, known), None)
    if back is None:
        return None
    own = history.current.get(back.label)
    listing = SaveListing() if own is None else own.listing
    later = [
        save
        for save in saves
        if save is not own
        and (save.saved_ns >= back.saved_ns or save.listing.numbers > listing.numbers > ())
    ]
    aside = [entry for save in later if save in broken for entry in save.listing.entries]
    if own is not None and own not in broken and _is_usable(own, back, damage):
        restored = []
    else:
        restored = [file for file in back.files if _differs(file, listing, damage)]
        kept = {file.key for file in back.files}
        aside += [
            file
            for key, file in listing.files.items()
            if key not in kept and (damage.is_lost(file) or not history.is_fixed)
        ]
    intact = {each.key for save in saves if save not in broken for each in save.listing.pointers}
    for pointer in back.pointers:
        now = trackers.get(pointer.key)
        if now is None or damage.is_lost(now) or (now.id != pointer.id and now.key not in intact):
            restored.append(pointer)
    if not restored and not aside:
        return None
    return Restoration(back, tuple((file, NO_INODE) for file in restored), tuple(aside))


def _is_broken(save: Save, damage: Aftermath) -> bool:
    replaced = {writer.key for writer in save.listing.writing}
    if any(damage.is_lost(file) for key, file in save.listing.files.items() if key not in replaced):
        return True
    is_accepted = not save.problem and save.last_ns <= damage.accepted_ns
    is_whole = (save.is_complete or is_accepted) and not save.listing.writing
    return damage.is_interrupted and not is_whole


def _is_usable(save: Save, back: WholeSave, damage: Aftermath) -> bool:
    """Returns whether the names of a save that is not broken can stay as they are: it is not half deleted."""
    return not damage.is_interrupted or all(file.key in save.listing.files for file in back.files)


def _differs(file: SavedFile, listing: SaveListing, damage: Aftermath) -> bool:
    now = listing.files.get(file.key)
    is_written = any(writer.key == file.key for writer in listing.writing)
    return now is None or now.id != file.id or is_written or damage.is_lost(now)
