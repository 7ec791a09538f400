"""Names of the files that SQLite and DuckDB keep beside a database. Pure.

Such a *sidecar* fits one version of its database. A program applies it to any other version too, which corrupts that.
"""

JOURNAL, SHARED_MEMORY = b"-journal", b"-shm"
WRITE_AHEAD_LOGS = (b"-wal", b".wal")
SUFFIXES = (JOURNAL, *WRITE_AHEAD_LOGS, SHARED_MEMORY)


def sidecars_of(database: bytes) -> list[bytes]:
    return [database + suffix for suffix in SUFFIXES]


def database_of(name: bytes) -> bytes | None:
    """Returns mlflow.db for mlflow.db-wal, and None for a name that is no sidecar's."""
    return next((name.removesuffix(suffix) for suffix in SUFFIXES if name.endswith(suffix)), None)
