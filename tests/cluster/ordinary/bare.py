"""A model of a directory on NFS, with a client that loses its power. It shares no code with the oracle."""

import os
from dataclasses import dataclass, field


@dataclass
class _CachedFile:
    on_server: bytearray = field(default_factory=bytearray)
    dirty: list[tuple[int, bytes]] = field(default_factory=list)

    def write_back(self):
        for offset, data in self.dirty:
            self.on_server += bytes(max(0, offset - len(self.on_server)))
            self.on_server[offset : offset + len(data)] = data
        self.dirty = []

    def resize(self, size):
        self.write_back()
        self.on_server = self.on_server[:size].ljust(size, b"\0")


def after_calls(calls, surviving=lambda dirty: dirty, floor=0):
    """Returns the bytes by path. *surviving* chooses among a file's dirty ranges. The first *floor* calls are old."""
    names, opened = {}, {}
    for number, call in enumerate(calls, 1):
        if call.kind in ("open", "commit"):
            flags = os.O_SYNC if call.kind == "commit" else call.flags
            opened[call.fd] = names.setdefault(call.path, _CachedFile()), flags
        file, flags = opened.get(call.fd, (None, 0))
        if call.kind == "truncate" or call.flags & os.O_TRUNC:
            file.resize(call.offset)
        if call.data:
            file.dirty.append((call.offset, call.data))
        if call.kind in ("fsync", "msync", "arrive") or flags & os.O_SYNC:
            file.write_back()
        if call.kind == "rename":
            names[call.target] = names.pop(call.path)
        if call.kind == "unlink":
            del names[call.path]
        for file in names.values() if number == floor else ():
            file.write_back()
    for file in names.values():
        file.dirty = surviving(file.dirty)
        file.write_back()
    return {path: bytes(file.on_server) for path, file in names.items()}
