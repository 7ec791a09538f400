"""Plans which of two histories of a series stays, after a lost node has brought its own. Pure.

Invariants:
- The history of the other nodes stays.
- Only a data file that both sides have written under one name, numbers aside, proves that there are two. The ranks of
  one job that a partition has divided write different names, and all of these stay.
"""

from collections.abc import Callable, Collection, Mapping

from fs.checkpoints.records import Restoration, SavedFile, WholeSave
from fs.checkpoints.save import Save
from fs.types import NO_INODE


def plan_against_rival(
    saves: Collection[Save],
    trackers: Mapping[str, SavedFile],
    back: WholeSave,
    is_stale: Callable[[SavedFile], bool],
    is_of_others: Callable[[SavedFile], bool],
) -> Restoration | None:
    """Returns the changes after which *back* is the newest save again; None: it has no rival.

    *is_stale*: whether a lost node has written a file while it was away. *is_of_others*: whether another node has.
    """
    theirs = {file.key: file for file in back.files if is_of_others(file)}
    data = {key for key, file in theirs.items() if file.is_data}
    own = next((save.listing for save in saves if save.label == back.label), None)
    if own is None:
        return None
    replaced = [theirs[key] for key, now in own.files.items() if key in theirs and is_stale(now)]
    rivals = [
        save
        for save in saves
        if save.listing.numbers > own.numbers
        and all(map(is_stale, save.data()))
        and any(file.key.replace(save.label, back.label) in data for file in save.data())
    ]
    if not rivals and data.isdisjoint(file.key for file in replaced):
        return None
    replaced += [
        pointer
        for pointer in back.pointers
        if any(trackers.get(pointer.key) in save.listing.pointers for save in rivals)
    ]
    aside = tuple(entry for save in rivals for entry in save.listing.entries)
    return Restoration(back, tuple((file, NO_INODE) for file in replaced), aside)
