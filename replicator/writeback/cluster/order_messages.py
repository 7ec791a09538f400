"""The answers to a Poll (cluster.transport.messages), with which the elected node orders uploads of whole files.

Invariant: a poll states all orders that its sender still wants. So a lost message, or a restart on either side, needs
no handling of its own.
"""

import enum
from typing import Annotated

import msgspec

from replicator.cluster.transport.messages import MAX_PARTS, MAX_TEXT, Description, Halvings

_Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
_Etag = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_TEXT)]


class Outcome(enum.Enum):
    """The state of an order."""

    RUNNING = "running"
    DONE = "done"
    NO_COPY = "no copy"  # the node has no intact copy of the version
    NO_UPLOAD = "no upload"  # the store does not know the multipart upload
    REFUSED = "refused"  # by the store


class BegunUpload(msgspec.Struct, frozen=True):
    """A new multipart upload, with the fields of its order that the order's id does not cover."""

    upload_id: Annotated[str, msgspec.Meta(min_length=1)]
    meta: dict[str, str]
    part_bytes: int


class OrderReport(msgspec.Struct, omit_defaults=True):
    """The progress of an order. *problem*: why it has failed, or why a request is being retried.

    When it is done, it has the *checksums* of the file and the upload that it has *begun*. Or else it has the *etags*
    of all parts, and the *piece_table* unless that is stored.
    """

    outcome: Outcome = Outcome.RUNNING
    sent_bytes: _Count = 0
    problem: str = ""
    retries: _Count = 0
    checksums: Description | None = None
    etags: Annotated[tuple[_Etag, ...], msgspec.Meta(max_length=MAX_PARTS)] = ()
    piece_table: bytes = b""
    begun: BegunUpload | None = None


class PollAnswer(msgspec.Struct):
    """The reports by the id of their order. An order without one is unknown, and has to be given again."""

    reports: dict[int, OrderReport]
    halvings: Halvings = 0.0
