"""Shared secret with which mounts of one user on one machine authenticate each other without TLS.

Invariants: the secret is never sent, and a proof is valid for one connection only. It covers a random number (nonce)
from each side and the addresses of both ends, so a program in the middle cannot reuse it.

The client sends its nonce, the server its nonce and proof, and the client its proof. Then messages follow as over TLS.
"""

import hmac
import os
import socket
import tempfile
from pathlib import Path

import trio

from fs import presence
from fs.errors import CkptfsError
from replicator.cluster.transport.messages import ProtocolError

SECRET_BYTES = NONCE_BYTES = PROOF_BYTES = 32


class BadSecret(CkptfsError):
    """The file with the secret cannot be read, or other users may know it."""


class LoopbackSecret:
    """Authenticates both sides of a connection."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret

    @classmethod
    def from_file(cls, path: Path) -> LoopbackSecret:
        """Reads the secret from *path*, or creates it. Raises BadSecret."""
        try:
            if not presence.exists(path):
                _create(path)
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
            with open(fd, "rb") as file:
                status, secret = os.fstat(fd), file.read(SECRET_BYTES + 1)
        except OSError as error:
            raise BadSecret(
                f"cannot read the loopback secret {path}: {error.strerror}; use --tls"
            ) from None
        if status.st_uid != os.getuid() or status.st_mode & 0o077 or len(secret) != SECRET_BYTES:
            raise BadSecret(
                f"the loopback secret {path} may be known to other users: unmount these nodes, delete the file, and "
                "mount again"
            )
        return cls(secret)

    async def check_client(self, stream: trio.SocketStream) -> None:
        """Authenticates a client. Raises ProtocolError."""
        client, server = stream.socket.getpeername()[:2], stream.socket.getsockname()[:2]
        # so few bytes arrive in one piece on loopback
        nonces = await stream.receive_some(NONCE_BYTES), os.urandom(NONCE_BYTES)
        await stream.send_all(nonces[1] + self._proof("server", nonces, client, server))
        proof = await stream.receive_some(PROOF_BYTES)
        if not hmac.compare_digest(proof, self._proof("client", nonces, client, server)):
            raise ProtocolError("peer does not know the loopback secret of this user")

    def check_server(self, connection: socket.socket) -> None:
        """Authenticates to a server, and the server to this client. Raises OSError, ProtocolError."""
        client, server = connection.getsockname()[:2], connection.getpeername()[:2]
        ours = os.urandom(NONCE_BYTES)
        connection.sendall(ours)
        answer = connection.recv(NONCE_BYTES + PROOF_BYTES)
        if not answer:
            raise ConnectionError("connection closed by peer")
        nonces = ours, answer[:NONCE_BYTES]
        if not hmac.compare_digest(
            answer[NONCE_BYTES:], self._proof("server", nonces, client, server)
        ):
            raise ProtocolError(
                "does not know the loopback secret of this user: nodes of other users or machines need --tls"
            )
        connection.sendall(self._proof("client", nonces, client, server))

    def _proof(
        self, side: str, nonces: tuple[bytes, bytes], client: object, server: object
    ) -> bytes:
        """Computes the proof of one side. *client*, *server*: the socket addresses of both ends."""
        message = repr((side, nonces, client, server)).encode()
        return hmac.digest(self._secret, message, "sha256")


def _create(path: Path) -> None:
    """Creates the file atomically. If two processes do it at the same time, the first one's file stays."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}-") as file:
        file.write(os.urandom(SECRET_BYTES))
        file.flush()
        try:
            os.link(file.name, path)
        except FileExistsError:
            return
