"""Moved to replicator.replication.peer_server."""

from replicator.replication.peer_server import *  # noqa: F403
