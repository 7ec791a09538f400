"""Admits a node without a token: it proves that it can read and write the store. The cluster proves the same.

    request.KEY    empty; from the node whose public key has the hash KEY
    answer.KEY     from the cluster: the fingerprint of its authority, and a secret for that key

The nodes of a job use the board on which they have met, and the names request.SESSION.KEY and answer.SESSION.KEY.

Invariants:
- Only a writer can leave a request, and only a reader learns the secret.
- The secret admits only that key, so it is of no use to others who read it, also in a versioned bucket.
- A node accepts only an authority that the answer names.
- In a directory, the notes are on a board that only the user who mounts can enter.
- A node of a job joins only the cluster of its own start, even if a later one has the same address and store.
"""

import contextlib
import functools
import hmac
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fs.storage.base import ObjectMissing, ObjectStore, StoreError, StoreRefused, lacks_space
from fs.storage.boards import ERRORS, Board, BucketBoard, PrivateBoard, board_in_store
from fs.storage.directory.tree import os_error
from mount.forming.ownership.owner_watch import store_of
from mount.forming.protocol import REQUEST_S
from mount.forming.state import certificates
from mount.forming.state.certificates import Authority
from mount.system.shared_state import BOARD_FILE

RETRY_S = 1.0


def admission_board(store: ObjectStore) -> Board:
    """Returns the board for the proofs of mounts with `--cluster auto`."""
    scheme, _, path = store.describe().partition("://")
    return board_in_store(store, path if scheme == "file" else "", "join")


def job_board(run_dir: Path, settings: dict[str, Any]) -> JobBoard | None:
    """Returns the board for the proofs of a job's nodes; None for other mounts, and for a job on one node."""
    try:
        session, _, place = (
            (run_dir / BOARD_FILE).read_text(errors="surrogateescape").partition(" ")
        )
    except FileNotFoundError:
        return None
    if place.startswith("s3://"):
        return JobBoard(place, session, lambda: BucketBoard(store_of(settings), "jobs"))
    return JobBoard(place, session, lambda: PrivateBoard(Path(place), lambda: None))


class JobBoard:
    """The notes of one *session* on a job's board at *place*. Calls *open_board* when it first needs the board.

    A job waits for its store without a limit, but one attempt to join has REQUEST_S. So the notes stay between
    attempts, and each is read or written only once: the next attempt continues where a slow one has ended.
    """

    is_private = False  # StoreProof need not list it, because `read` does that

    def __init__(self, place: str, session: str, open_board: Callable[[], Board]) -> None:
        self.place = place
        self._session = session
        self._board = functools.cache(open_board)
        self._texts: dict[str, str] = {}  # by name; two for each node that a writer has announced

    def names(self) -> set[str]:
        return set(self._texts)

    def read(self, name: str) -> str:
        note = self._note(name)
        if name not in self._texts:
            if self._board().is_private and note not in self._ask(lambda board: board.names()):
                raise ObjectMissing(note)
            self._texts[name] = self._ask(lambda board: board.read(note))
        return self._texts[name]

    def write(self, name: str, text: str = "") -> None:
        if self._texts.get(name) != text:
            self._ask(lambda board: board.write(self._note(name), text))
            self._texts[name] = text

    def remove(self, name: str) -> None:
        pass  # see `clear`

    def close(self) -> None:
        pass  # the job's last node does that

    def clear(self) -> None:
        """Removes the notes that this process knows. The job removes any others with the rest of its notes."""
        with contextlib.suppress(*ERRORS):
            for name in self.names():
                self._board().remove(self._note(name))

    def _note(self, name: str) -> str:
        return name.replace(".", f".{self._session}.", 1)

    def _ask[T](self, call: Callable[[Board], T]) -> T:
        """Repeats a call for longer than an attempt. So the node that joins sees an outage as silence, and waits."""
        deadline_s = time.monotonic() + REQUEST_S
        while True:
            try:
                return call(self._board())
            except (StoreError, OSError) as error:
                cause = os_error(error, self.place) if isinstance(error, OSError) else error
                if lacks_space(cause):
                    cause = StoreRefused(str(cause))
                if (
                    isinstance(cause, (StoreRefused, ObjectMissing))
                    or time.monotonic() > deadline_s
                ):
                    raise cause from None
            time.sleep(RETRY_S)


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
        except FileNotFoundError, ObjectMissing:
            return None
