from fs.storage.files.syscalls import *  # noqa: F403
