"""Nodes that read files, each in its own network with limited links (see tests.support.nodes.reading_node)."""

import hashlib
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from fs.storage.checksums import Digests, digest
from tests.cluster.network.net import Net
from tests.support.nodes.reading_node import FIRST_INO, Result, Spec

ROOT = Path(__file__).resolve().parents[3]
MODULE = "tests.support.nodes.reading_node"
FILES = 8


class ReadingNodes:
    """Runs one node for each of *names*. All files have the same random contents, on *holder* or in the object store.

    *options* are further fields of `Spec`. Call `close` at the end.
    """

    def __init__(
        self,
        directory: Path,
        net: Net,
        names: str,
        *,
        size: int,
        block_bytes: int,
        mbit_s: int,
        **options: Any,
    ) -> None:
        self._files = iter(range(FIRST_INO, FIRST_INO + FILES))
        self.data = data = os.urandom(size)
        blocks = [digest(data[at : at + block_bytes]) for at in range(0, size, block_bytes)]
        self.digests = Digests(size, block_bytes, b"".join(blocks))
        self.checksum = digest(data).hex()
        (directory / "data").write_bytes(data)
        etag = hashlib.md5(data).hexdigest()
        members = {name: net.address[name] for name in names}
        spec = Spec(members, str(directory / "data"), self.digests, FILES, etag=etag, **options)
        (directory / "spec").write_bytes(msgspec.json.encode(spec))
        self.processes: dict[str, subprocess.Popen[str]] = {}
        for name in names:
            net.limit(name, mbit_s)
            self.processes[name] = subprocess.Popen(
                [*net.prefix(name), sys.executable, "-m", MODULE, str(directory / "spec"), name],
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
        for process in self.processes.values():
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"

    def new_file(self) -> int:
        """Returns the inode number of a file that no node has read yet."""
        return next(self._files)

    def start(self, name: str, command: str) -> None:
        """Sends a command without waiting for its result."""
        process = self.processes[name]
        assert process.stdin is not None
        process.stdin.write(f"{command}\n")
        process.stdin.flush()

    def result(self, name: str) -> Result:
        """Waits for the result of a command."""
        process = self.processes[name]
        assert process.stdout is not None
        result = msgspec.json.decode(process.stdout.readline(), type=Result)
        assert result.checksum in ("", self.checksum)
        return result

    def read(self, names: Iterable[str], ino: int) -> float:
        """Lets nodes read a file at the same time, then drops it. Returns the seconds that the last one needed."""
        for name in names:
            self.start(name, f"read {ino}")
        took_s = max([self.result(name).seconds for name in names])
        for name in names:
            self.start(name, f"drop {ino}")
            self.result(name)
        return took_s

    def sent_files(self, name: str) -> float:
        """Returns how much data a node has sent to others, as a multiple of the file size."""
        self.start(name, "stats")
        return self.result(name).sent_bytes / self.digests.size

    def close(self) -> None:
        """Ends all processes."""
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.communicate()
