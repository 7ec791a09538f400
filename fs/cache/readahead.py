from fs.cache.blocks.readahead import *  # noqa: F403
