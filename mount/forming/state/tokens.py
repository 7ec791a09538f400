"""The token that lets a node join: `ckptfs1.AUTHORITY.SECRET`.

Invariants:
- AUTHORITY is the SHA-256 of the cluster's CA certificate. A node sends SECRET only to a server of that authority.
- The cluster stores only a hash of the secret. No message and no repr contains a secret.
- A cluster has one token at most.
"""

import hashlib
import hmac
import re
import secrets
import time
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from mount.config.settings import ConfigError
from mount.config.toml_file import decode_text

DEFAULT_TTL_S = 86400.0
NEW_TOKEN = "run `ckptfs token MOUNTPOINT` on a node of the cluster, and copy the new file"
_FORM = re.compile(r"\s*ckptfs1\.([0-9a-f]{64})\.([0-9a-f]{64})\s*")
_MAX_FILE_BYTES = 4096


class TokenRecord(msgspec.Struct, frozen=True):
    """The cluster's record of its token. *expires_s*: seconds since the epoch; None: never."""

    digest: str
    expires_s: float | None


@dataclass(frozen=True)
class JoinToken:
    """The fingerprint of a cluster's *authority*, and the secret that admits a node."""

    authority: str
    secret: str = field(repr=False, default_factory=lambda: secrets.token_hex(32))

    @classmethod
    def read(cls, path: Path) -> JoinToken:
        """Reads a token file. Raises ConfigError."""
        try:
            with open(path, "rb") as file:
                match = _FORM.fullmatch(decode_text(file.read(_MAX_FILE_BYTES)))
        except UnicodeDecodeError:
            match = None
        except OSError as error:
            # not the path: it may be the token itself
            raise ConfigError(
                f"--token-file: {error.strerror}; copy the file that --new-cluster or `ckptfs token` has written"
            ) from None
        if match is None:
            raise ConfigError(f"{path}: does not contain a token of ckptfs; {NEW_TOKEN}")
        return cls(match[1], match[2])

    def text(self) -> str:
        """Returns the contents of a token file."""
        return f"ckptfs1.{self.authority}.{self.secret}\n"

    def record(self, ttl_s: float) -> TokenRecord:
        """Returns the record of this token, which expires after *ttl_s* (0: never)."""
        return TokenRecord(_digest(self.secret), time.time() + ttl_s if ttl_s else None)


def why_refused(record: TokenRecord | None, secret: str, now_s: float) -> str:
    """Returns why a secret admits no node; "" if it does."""
    if record is None or not hmac.compare_digest(record.digest, _digest(secret)):
        return f"the token is wrong, or was replaced or revoked; {NEW_TOKEN}"
    if record.expires_s is not None and now_s >= record.expires_s:
        return f"the token has expired; {NEW_TOKEN}"
    return ""


def _digest(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()
