"""A file of a directory store that stays open, whatever happens to its name."""

import os

from fs.storage.base import ObjectInfo
from fs.storage.checksums import Digests
from fs.storage.directory.appending import has_checksums
from fs.storage.directory.attributes import version_of
from fs.storage.object_metadata import parse_metadata
from fs.syscalls import close_outside_loop


class OpenObject:
    """Owns *fd*, and closes it when no thread uses it any more. All methods block, and raise OSError."""

    def __init__(self, fd: int, info: ObjectInfo) -> None:
        self.fd = fd
        self.info = info
        self._version = version_of(os.fstat(fd))

    def is_damaged(self) -> bool:
        """Returns whether the file fails its checksums although no program has written to it. Reads all of it."""
        digests = parse_metadata(self.info.meta, self.info.size).digests
        if digests is None or self._is_edited():
            return False
        is_intact = has_checksums(self.fd, self.info._replace(meta={}), b"", digests)
        return not (is_intact or self._is_edited())

    def is_beginning(self, tail: bytes, wanted: Digests) -> bool:
        """Returns whether the file would have the *wanted* checksums if *tail* were appended."""
        return has_checksums(self.fd, self.info, tail, wanted)

    def _is_edited(self) -> bool:
        return version_of(os.fstat(self.fd)) != self._version

    def read(self, offset: int, size: int) -> tuple[bytes, int]:
        """Returns a range, and the present size of the file."""
        return os.pread(self.fd, size, offset), os.fstat(self.fd).st_size

    def __del__(self) -> None:
        close_outside_loop(self.fd)
