from fs.storage.files.checksums import *  # noqa: F403
