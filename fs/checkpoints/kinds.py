"""Answers the question "is this file a part of a save?" for all of ckptfs. Pure.

Invariants:
- Callers differ only in the facts that they know, and in what they do with each kind.
- A fact that is left out never makes a file an output, or turns weights into a pointer.
- A large file of an unknown format counts as weights, until its use shows that it is an output.
"""

import enum
import functools

from fs.checkpoints.names import NAMES_CACHED
from fs.checkpoints.pointers import is_index
from fs.checkpoints.vocabulary import has_weights_suffix, is_log, is_tracker

SMALL_BYTES = 64 << 10  # a larger file may hold weights, whatever its name
NOTE_BYTES = 1 << 10  # a smaller file may say that other files are done


class FileKind(enum.Enum):
    WEIGHTS = enum.auto()  # model.safetensors, optimizer.pt, a large state.cpt
    STATE = enum.auto()  # any other part of a save: step_5/config.json, an index
    POINTER = enum.auto()  # it names the newest save: latest
    LOG = enum.auto()  # train.log, metrics.csv
    OUTPUT = enum.auto()  # it goes on beside the saves: traj.xtc, mlflow.db
    UNSURE = enum.auto()  # progress.json may belong to a save, or not


WEIGHTS, STATE, POINTER, LOG, OUTPUT, UNSURE = FileKind
OF_SAVE, BESIDE_SAVES = (WEIGHTS, STATE), (LOG, OUTPUT)


class FileUse(enum.IntFlag):
    """How programs have used a file. The numbers are stored (fs.metadata.usage)."""

    NONE = 0
    SYNCED = 1  # by fsync(2), or in a way that passthrough hides
    OUTPUT = 2  # its writers go on between its versions, and it is not half of a save
    CONTINUED = 4  # a writer has changed it without emptying it first
    STEPWISE = 8  # some of its bytes may have been synced long before its last change
    REOPENED = 16  # an output that is opened, appended to and closed for each record


class Suffix(enum.Enum):
    """The formats that matter beside the kind of a file, with their suffixes."""

    TEXT = ".json", ".txt", ".yaml", ".yml", ".csv"
    FOR_PEOPLE = ".png", ".jpg", ".jpeg", ".svg", ".pdf", ".html"
    VIDEO = ".mp4", ".gif"  # like weights, it is written slowly, and half of it is useless
    DATABASE = ".db", ".sqlite", ".sqlite3", ".duckdb", ".lock"
    ARRAY = ".npy", ".dat", ".mmap", ".memmap"  # a job can map it, and save into it
    HDF5 = ".h5", ".hdf5"
    BUNDLE = ".npz", ".pkl", ".pickle"  # like HDF5, as often results as weights
    DCP_SHARD = (".distcp",)
    # only a program that copies in place, such as rsync, changes such a file
    WRITTEN_WHOLE = ".pt", ".pth", ".ckpt", ".safetensors", ".distcp"

    def fits(self, key: str) -> bool:
        return key.lower().endswith(self.value)


_NO_WEIGHTS = *Suffix.TEXT.value, *Suffix.FOR_PEOPLE.value, ".db", ".sqlite"


def kind_of(
    key: str,
    size: int = 0,
    use: FileUse = FileUse.NONE,
    *,
    in_save: bool = False,
    may_point: bool = False,
) -> FileKind:
    """Returns the kind of a file. With the key alone, that is the kind that its name says.

    *in_save*: its rule groups it into a checkpoint, or the caller has it from the files of a save.
    *may_point*: it may be a symlink or a short text. Only that tells a link last.ckpt from the save last.ckpt.
    """
    if use and FileUse.OUTPUT in use:  # tokens.bin, which is synced after each batch
        return LOG if _by_name(key) is LOG else OUTPUT
    if may_point and is_tracker(key):
        return POINTER
    is_large = size > SMALL_BYTES and not key.lower().endswith(_NO_WEIGHTS)
    if in_save:  # a resume may need step_5/buffer.jsonl, although it is named like a log
        return WEIGHTS if is_large or has_weights_suffix(key) else STATE
    named = _by_name(key)
    return WEIGHTS if is_large and named is not LOG else named


@functools.lru_cache(4 * NAMES_CACHED)
def _by_name(key: str) -> FileKind:
    if is_log(key):  # first, because events.out.tfevents.* ends in the name of a host
        return LOG
    if has_weights_suffix(key):
        return WEIGHTS
    if is_tracker(key):
        return POINTER
    return STATE if is_index(key) else UNSURE
