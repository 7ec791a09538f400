"""Names of the directories to which a recovery or a rollback moves checkpoints. Pure.

.ckptfs-aside/2026-01-31T12.00.00.123456Z-recovery/<the path that the checkpoint had>
"""

from datetime import UTC, datetime

from fs.checkpoints.names import ASIDE

RECOVERY, ROLLBACK, CONFLICT = "recovery", "rollback", "conflict"
_TIME = "%Y-%m-%dT%H.%M.%S.%fZ"


def folder_name(now_ns: int, kind: str) -> str:
    """Returns the key of a new directory."""
    return f"{ASIDE}/{datetime.fromtimestamp(now_ns / 1e9, UTC):{_TIME}}-{kind}/"


def folder_time_ns(key: str) -> int:
    """Returns the time in a `folder_name`; 0 for any other key."""
    text, _, kind = key.removeprefix(f"{ASIDE}/").rpartition("-")
    try:
        at = datetime.strptime(text, _TIME).replace(tzinfo=UTC)
    except ValueError:
        return 0
    return (
        int(at.timestamp() * 1e9) if kind in (f"{RECOVERY}/", f"{ROLLBACK}/", f"{CONFLICT}/") else 0
    )


def is_aside(key: str) -> bool:
    return key.startswith(f"{ASIDE}/")


def original_key(key: str) -> str:
    """Returns the key that a file had before it was set aside."""
    parts = key.split("/", 2)
    return parts[2] if is_aside(key) and len(parts) == 3 and parts[2] else key
