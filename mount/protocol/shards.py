"""The request with which a gateway checks the shards of all ranks at once, and its answer."""

import msgspec

from mount.protocol.answers import Answer
from mount.protocol.requests import PathRequest


class ShardsAnswer(Answer):
    """By directory, the size of each file that can be read. The others may be readable too."""

    sizes: dict[str, int] = msgspec.field(default_factory=dict)
    next_cookie: int = 0


class ShardsRequest(PathRequest[ShardsAnswer], tag="shards"):
    """Asks for a page of the files that match PATH/*/*below*."""

    below: bytes = b""
    after_cookie: int = 0
