"""Learns what the last two whole saves of a series have in common. Pure."""

from collections import Counter

from fs.checkpoints.records import Habit, SavedFile, WholeSave
from fs.checkpoints.save import SAME_WRITE_NS, Save


def small_names(save: Save, before: Save | None) -> list[str]:
    """Returns the small files that were written with a save of fixed names, such as one with the step.

    A file that also changes between saves, such as a status file, is not among them. Nor is state.json.bak, which
    gets its name when the next save begins.
    """
    margin_ns = max(SAME_WRITE_NS, save.last_ns - save.first_ns)
    since_ns, until_ns = save.first_ns - margin_ns, save.last_ns + margin_ns
    rewrites = save.rewrites
    if before is not None:
        since_ns = max(since_ns, (before.last_ns + save.first_ns) // 2)
        rewrites = rewrites | before.rewrites
    return [
        key
        for key, file in save.listing.files.items()
        if not file.is_data
        and rewrites[key] < 2
        and since_ns <= file.mtime_ns <= until_ns
        and save.renamed_ns.get(key, 0) <= until_ns
    ]


def learn_habit(save: Save, before: Save | None, names: Counter[str]) -> None:
    """Sets the habit of a complete save, which has *names* now. *before*: its predecessor."""
    save.names = save.names | names
    files = filter(None, map(save.listing.files.get, names))
    times_ns = {file.key: file.mtime_ns for file in files if file.key not in save.written}
    save.named_ns = times_ns | save.named_ns
    save.is_learned = True
    if before is None:
        save.follows_deletion = True  # the second save alone shows this part of the habit
        return
    directories = before.checkpoint.directories if before.checkpoint else ()
    save.follows_deletion |= save.listing.has_replaced(directories)
    # A file that was written once between two quick saves is near to both.
    single = {key for key, _ in times_ns.items() & before.named_ns.items()} - {*before.habit.names}
    save.habit = Habit(
        tuple(sorted(((save.names & before.names) - Counter(single)).elements())),
        max(each.last_ns - each.first_ns for each in (save, before)),
        save.follows_deletion and before.follows_deletion,
    )


def opening_files(checkpoint: WholeSave) -> list[SavedFile]:
    """Returns the usual small files of fixed names that were written before the weights ended: state.json."""
    names = set(checkpoint.habit.names)
    usual = [file for file in checkpoint.files if file.key in names]
    ended_ns = max((file.mtime_ns for file in usual if file.is_data), default=0)
    return [file for file in usual if not file.is_data and file.mtime_ns < ended_ns]
