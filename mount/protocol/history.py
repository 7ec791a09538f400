"""The request of `ckptfs report`, and its answer."""

import msgspec

from mount.protocol.answers import Answer
from mount.protocol.requests import PathRequest
from replicator.saves.history.events import JobEnd, RunHistory

COUNT_S = 15.0  # for adding up the space
INCOMPLETE = (
    "not all directories could be listed in time, so memory and store are too low; "
    "try again, or name one run"
)


class Usage(msgspec.Struct):
    """The space that the files of one user take in one run. In a cluster, *memory_bytes* counts each replica."""

    directory: str
    uid: int
    memory_bytes: int = 0
    store_bytes: int = 0


class HistoryAnswer(Answer):
    """The runs that the caller may see. *remarks*: sentences about the facts that are missing."""

    runs: list[RunHistory] = msgspec.field(default_factory=list)
    usage: list[Usage] = msgspec.field(default_factory=list)
    remarks: list[str] = msgspec.field(default_factory=list)
    is_from_store: bool = False  # a job that runs in it may have died since
    dropped_ns: int = 0  # the history has forgotten runs that were active until then


class HistoryRequest(PathRequest[HistoryAnswer], tag="history"):
    """Asks for the history and the space of runs. *is_final*: a job has ended; store the history, count no space."""

    is_final: bool = False
    closes: bool = False  # the mount ends next, and records nothing more
    job_end: JobEnd | None = None
