from fs.posix.overrides import *  # noqa: F403
