"""Moved to replicator.replication.store_records."""

from replicator.replication.store_records import *  # noqa: F403
