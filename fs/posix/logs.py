from fs.metadata.logs import *  # noqa: F403
