from replicator.metadata.superseded.lost_lines import *  # noqa: F403
