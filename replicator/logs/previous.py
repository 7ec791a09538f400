from replicator.metadata.superseded.previous_logs import *  # noqa: F403
