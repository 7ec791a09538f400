"""Gives shell scripts a command `ckptfs` or `python` that starts as a fork (see tests.support.forking.warm_python).

The command is a small client, which asks the test process to start the program. If the client is killed, so is the
program, before another one starts. Only `python -` reads from stdin.
"""

import contextlib
import functools
import os
import shlex
import signal
import socket
import sys
import threading
from multiprocessing import connection
from pathlib import Path

from tests.support import harness
from tests.support.forking.warm_python import MESSAGE_BYTES, REPO_ROOT, Script

CLIENT = str(REPO_ROOT / "tests/support/forking/command_client.py")

_lock = threading.Lock()
_running: dict[socket.socket, int] = {}  # client: the pid of its program


def write_ckptfs(path: Path, setup: str = "") -> None:
    """Creates the command `ckptfs`, which first runs the shell commands *setup*."""
    _write(path, "ckptfs", [str(REPO_ROOT / "tests/support/forking/run_ckptfs.py")], setup)


def write_python(path: Path, *script: str) -> Path:
    """Creates a command that runs *script*, or without it a command `python` that runs any script. Returns *path*."""
    _write(path, "frameworks", list(script), "")
    return path


def _write(path: Path, server: str, arguments: list[str], setup: str) -> None:
    client = [sys.executable, "-I", "-S", CLIENT, _listen(), server, *arguments]
    path.write_text(f'#!/bin/sh\n{setup}\nexec {shlex.join(client)} "$@"\n')
    path.chmod(0o755)


@functools.cache
def _listen() -> str:
    """Accepts clients until the test process exits. Returns the address."""
    address = str(harness.session_base() / "commands")
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(address)
    os.chmod(address, 0o600)
    listener.listen(64)

    def accept() -> None:
        while True:
            link, _ = listener.accept()
            threading.Thread(target=_serve, args=(link,), daemon=True).start()

    threading.Thread(target=accept, name="commands", daemon=True).start()
    return address


def _serve(link: socket.socket) -> None:
    with link:
        data, fds, _, _ = socket.recv_fds(link, MESSAGE_BYTES, 2)
        server, cwd, count, *texts = data.decode(errors="surrogateescape").split("\0")
        arguments, environment = texts[: int(count)], texts[int(count) :]
        env = dict(text.split("=", 1) for text in environment)
        with _lock, open(fds[0], "wb") as stdout, open(fds[1], "wb") as stderr:
            _kill_orphans()
            script = Script(
                arguments, server=server, env=env, cwd=cwd, stdout=stdout, stderr=stderr
            )
            _running[link] = script.pid
        connection.wait([script, link])  # select(2) refuses descriptors above 1023
        with _lock:
            _kill_orphans()
            del _running[link]
        status = script.wait()
        with contextlib.suppress(BrokenPipeError):
            link.send(b"%d" % (status if status >= 0 else 128 - status))


def _kill_orphans() -> None:
    """Kills the programs whose clients were killed."""
    for link in connection.wait(list(_running), 0):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(_running[link], signal.SIGKILL)
