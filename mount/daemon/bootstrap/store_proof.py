"""Admits a node without a token: it proves that it can read and write the store. The cluster proves the same.

    request.KEY    empty; from the node whose public key has the hash KEY
    answer.KEY     from the cluster: the fingerprint of its authority, and a secret for that key

Invariants:
- Only a writer can leave a request, and only a reader learns the secret.
- The secret admits only that key, so it is of no use to others who read it, also in a versioned bucket.
- A node accepts only an authority that the answer names.
- In a directory, the notes are on a board that only the user who mounts can enter.
"""

from __future__ import annotations

import contextlib
import hmac
from pathlib import Path

from fs.storage.base import ObjectMissing, ObjectStore
from fs.storage.boards import ERRORS, Board, PrivateBoard, board_in_store
from mount.daemon.bootstrap import certificates
from mount.daemon.bootstrap.certificates import Authority
from mount.system.shared_state import BOARD_FILE


def admission_board(store: ObjectStore | None, run_dir: Path | None) -> Board | None:
    """Returns the board for the proof. *run_dir*: of a job, which may name one."""
    with contextlib.suppress(FileNotFoundError):
        if run_dir is not None and (path := (run_dir / BOARD_FILE).read_text()):
            return PrivateBoard(Path(path), lambda: None)
    if store is None:
        return None
    scheme, _, path = store.describe().partition("://")
    return board_in_store(store, path if scheme == "file" else "", "join")


class StoreProof:
    """The notes on *board* for the key in a signing request. The methods block, and raise one of boards.ERRORS."""

    def __init__(self, board: Board, signing_request: str) -> None:
        self._board = board
        self._key = certificates.key_hash(signing_request)
        self._request, self._answer = f"request.{self._key}", f"answer.{self._key}"

    # the node that joins

    def request(self) -> None:
        self._board.write(self._request)

    def secret_from(self, authority: str) -> str:
        """Returns the secret in the answer of the cluster with this CA certificate; "" if it has not answered."""
        named, _, secret = (self._read(self._answer) or "").partition(" ")
        return secret if named == certificates.fingerprint(authority) else ""

    def remove(self) -> None:
        with contextlib.suppress(*ERRORS):
            for name in (self._request, self._answer):
                self._board.remove(name)
        self._board.close()

    # the cluster

    def answer(self, authority: Authority) -> bool:
        """Answers the request. Returns False if there is none."""
        if self._read(self._request) is None:
            return False
        fingerprint = certificates.fingerprint(authority.certificate)
        self._board.write(self._answer, f"{fingerprint} {self._secret(authority)}")
        return True

    def is_secret(self, authority: Authority, secret: str) -> bool:
        return hmac.compare_digest(
            self._secret(authority).encode(), secret.encode(errors="replace")
        )

    def _secret(self, authority: Authority) -> str:
        return hmac.new(authority.key.encode(), self._key.encode(), "sha256").hexdigest()

    def _read(self, name: str) -> str | None:
        # After a listing, NFS drops its cached answer that the file does not exist.
        if self._board.is_private and name not in self._board.names():
            return None
        try:
            return self._board.read(name)
        except (FileNotFoundError, ObjectMissing):
            return None
