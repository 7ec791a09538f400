"""Lets the mount ask the store whether it still has the checkpoints that a command is about to list."""

import os

from mount.protocol.answers import ConfirmAnswer
from mount.protocol.calls import WithoutMount, ask_worker
from mount.protocol.errors import CommandError
from mount.protocol.requests import ConfirmRequest
from mount.system.run_dir import RunDir


def ask_store(run: RunDir, relative: str) -> ConfirmAnswer:
    """Checks the newest checkpoints at or below a path. Later listings show the result. Raises CkptfsError."""
    if isinstance(run, WithoutMount):
        return ConfirmAnswer()
    try:
        return ask_worker(run, ConfirmRequest(os.fsencode(relative)))
    except CommandError:  # the listing reports the same error
        return ConfirmAnswer()
