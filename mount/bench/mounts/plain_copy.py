"""Copies a file through a socket to another process: the least that a transfer between nodes costs."""

import mmap
import socket
import subprocess
import sys
import time
from pathlib import Path

from mount.system import isolated
from replicator.cluster.transport.tls import TlsContexts

BLOCK_BYTES = 1 << 20
START_TIMEOUT_S = 60.0


def _receive(port: int, target: str, size: int, certificates: Path | None) -> None:
    link = socket.create_connection(("127.0.0.1", port))
    if certificates is not None:
        link = TlsContexts(certificates).client.wrap_socket(link)
    with open(target, "w+b") as file, link:
        file.truncate(size)
        with mmap.mmap(file.fileno(), size) as mapping:
            view = memoryview(mapping)
            filled = 0
            while filled < size:
                count = link.recv_into(view[filled:])
                if not count:
                    raise ConnectionError("sender disconnected")
                filled += count
            view.release()
        link.sendall(b".")


def copy_s(source: Path, target: Path, size: int, certificates: Path | None) -> float:
    """Copies *size* bytes of *source* to a new file through a socket to another process. Returns the seconds.

    Uses sendfile(2) or, with *certificates*, TLS.
    """
    with socket.create_server(("127.0.0.1", 0)) as listening:
        arguments = listening.getsockname()[1], target, size, certificates or ""
        process = subprocess.Popen(isolated.command(__name__, *map(str, arguments)))
        listening.settimeout(START_TIMEOUT_S)
        link, _ = listening.accept()
        if certificates is not None:
            link = TlsContexts(certificates).server.wrap_socket(link, server_side=True)
        with link, open(source, "rb") as file:
            start_s = time.perf_counter()
            if certificates is None:
                link.sendfile(file, 0, size)
            else:
                with mmap.mmap(file.fileno(), size, access=mmap.ACCESS_READ) as mapping:
                    for offset in range(0, size, BLOCK_BYTES):
                        link.sendall(mapping[offset : offset + BLOCK_BYTES])
            link.recv(1)
            took_s = time.perf_counter() - start_s
        process.wait()
    target.unlink()
    return took_s


def main() -> None:
    """Runs the receiving process."""
    port, target, size, certificates = sys.argv[1:]
    _receive(int(port), target, int(size), Path(certificates) if certificates else None)
