"""Encrypts the records that two nodes exchange after their TLS handshake (docs/internals/formats.md). No I/O.

TLS has records of 16 KiB, and Python copies each several times under the GIL. These records are larger, and are
encrypted without the GIL.

Invariants:
- Each direction of each connection has its own random key, which travels only inside mutual TLS.
- The nonce is the number of the record, and is not sent. So a record that was changed, reordered, repeated or
  reflected is refused, and so is the one after a missing record.
- A key encrypts at most RECORDS_PER_KEY records. The next key is derived from it.
"""

import hmac
import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from fs.storage.base import Buffer
from replicator.cluster.transport.messages import ProtocolError

# of plaintext; smaller records cost more time under the GIL, and tmpfs first clears a huge page that is written in part
RECORD_BYTES = 2 << 20
RECORDS_PER_KEY = 1 << 15  # 64 GiB
KEY_BYTES, NONCE_BYTES, TAG_BYTES = 32, 12, 16
KEYS_BYTES = 2 * KEY_BYTES  # for requests, and for answers
HEADER = struct.Struct("<I")  # the length of the plaintext
OVERHEAD_BYTES = HEADER.size + TAG_BYTES


def record_bytes(start: Buffer, limit_bytes: int = RECORD_BYTES) -> int:
    """Returns how long the record that begins with *start* is known to be. Raises ProtocolError."""
    if len(start) < HEADER.size:
        return HEADER.size
    length: int = HEADER.unpack_from(start)[0]
    if not 0 < length <= limit_bytes:
        raise ProtocolError(f"record has {length} bytes, not 1 to {limit_bytes}")
    return length + OVERHEAD_BYTES


class RecordCipher:
    """One end of one direction of a connection: AES-256-GCM, and the count of its records."""

    def __init__(self, key: bytes) -> None:
        self._use_key(key)

    def _use_key(self, key: bytes) -> None:
        self._key, self._aead, self._count = key, AESGCM(key), 0

    def _next_nonce(self) -> bytes:
        if self._count == RECORDS_PER_KEY:
            self._use_key(hmac.digest(self._key, b"next key", "sha256"))
        self._count += 1
        return self._count.to_bytes(NONCE_BYTES)

    def encrypt_into(self, plaintext: Buffer, buffer: memoryview) -> memoryview:
        """Returns the next record, at the start of *buffer*."""
        record, nonce = buffer[: len(plaintext) + OVERHEAD_BYTES], self._next_nonce()
        HEADER.pack_into(record, 0, len(plaintext))
        self._aead.encrypt_into(nonce, plaintext, None, record[HEADER.size :])
        return record

    def encrypt(self, plaintext: Buffer) -> memoryview:
        """Returns the next record."""
        return self.encrypt_into(plaintext, memoryview(bytearray(len(plaintext) + OVERHEAD_BYTES)))

    def decrypt_into(self, record: Buffer, buffer: memoryview) -> memoryview:
        """Returns the plaintext of the next record, at the start of *buffer*. Raises ProtocolError."""
        plaintext, nonce = buffer[: len(record) - OVERHEAD_BYTES], self._next_nonce()
        try:
            self._aead.decrypt_into(nonce, record[HEADER.size :], None, plaintext)
        except InvalidTag:
            raise ProtocolError("a record was changed, repeated or lost in transit") from None
        return plaintext

    def decrypt(self, record: Buffer) -> memoryview:
        """Returns the plaintext of the next record. Raises ProtocolError."""
        return self.decrypt_into(record, memoryview(bytearray(len(record))))
