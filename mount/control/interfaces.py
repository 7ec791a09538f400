"""The interfaces that handlers of commands implement."""

from __future__ import annotations

from typing import Any

from fs.types import Attr
from mount.control.client import FileReport


class CommandHandlers:
    """Handlers of the commands that need an object store or a cluster, and their parts of `status` and `ls`.

    The method `do_NAME` executes the command NAME. This base class serves a mount that has neither.
    """

    def status(self) -> dict[str, Any] | None:
        """Returns the section "durable" of the status."""
        return None

    async def upload_status(self) -> dict[str, Any] | None:
        """Like `status`, but with the uploads of all nodes of a cluster."""
        return self.status()

    def cluster_status(self) -> dict[str, Any] | None:
        """Returns the section "cluster" of the status."""
        return None

    def warnings(self) -> list[str]:
        """Returns problems that the operator should solve: one line each, with cause and remedy."""
        return []

    async def drain_before_exit(self, timeout_s: float) -> int:
        """Copies or uploads the files that only this node has before the supervisor stops; returns how many remain."""
        return 0

    def copies_of(self, attr: Attr) -> dict[str, Any]:
        """Returns the fields of a file's `FileReport` that say where its copies are."""
        return {}

    async def add_upload_states(self, reports: list[FileReport]) -> None:
        """Adds the upload states that only the publishing node of a cluster knows."""
