"""The request for the table of runs in `ckptfs status` and `top`, and its answer."""

import msgspec

from mount.protocol.answers import Answer
from mount.protocol.requests import Request


class NamedSave(msgspec.Struct, frozen=True):
    """A save in the table of runs. *is_proven*: it is known to be complete."""

    name: str
    saved_ns: int
    is_proven: bool


class RunReport(msgspec.Struct):
    """An entry of the key "runs" of `ckptfs status --json`.

    run: its directory, as a key of the mount; "." for the top
    survives_node, in_store: the newest save that is on two nodes or in the store, and the newest in the store
    is_newest_safe, is_newest_durable: whether each of the two is the *newest*
    memory_bytes: on all nodes; None if they could not be counted in time
    """

    run: str
    uid: int
    newest: NamedSave
    survives_node: NamedSave | None
    in_store: NamedSave | None
    is_newest_safe: bool
    is_newest_durable: bool
    user: str = ""
    memory_bytes: int | None = None
    pending_bytes: int = 0

    def safety(self) -> tuple[bool, bool, int, int, int]:
        """Returns a sort key: first the runs that would lose their newest save, and of those the longest work."""
        kept = None if self.is_newest_durable else self.in_store or self.survives_node
        flags = self.is_newest_safe, self.is_newest_durable
        return *flags, kept.saved_ns if kept else 0, -self.pending_bytes, -self.newest.saved_ns


class RunsAnswer(Answer):
    """The runs that the caller may see, the most endangered first. *remarks*: why some may be missing."""

    runs: list[RunReport] = msgspec.field(default_factory=list)
    remarks: list[str] = msgspec.field(default_factory=list)


class RunsRequest(Request[RunsAnswer], tag="runs"):
    """Asks for all runs. *confirms*: ask the store, even if it has answered within the last minute."""

    confirms: bool = False
