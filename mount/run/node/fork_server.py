"""Runs commands of ckptfs for `ckptfs run`. They and their daemons are forks, so a node imports each module once.

Its arguments name modules, which it imports while the job waits for other nodes. Its stdin is a socket with lines of
JSON: [arguments, environment] for each command, and [exit status, stdout] in reply.

Invariants:
- It has no thread, connection or database, whatever `ckptfs run` opens meanwhile.
- It takes no signal. When the socket closes, it stops its command, waits for it, and exits.
"""

import contextlib
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
from functools import partial

from fs.syscalls import memfd_create
from mount.lifecycle import KILL_TIMEOUT_S
from mount.run.node.processes import prepare_child
from mount.system import forks, isolated
from mount.system.signals import CATCHABLE

POLL_S = 0.01


def _is_readable(link: socket.socket, timeout_s: float) -> bool:
    return bool(select.select([link], [], [], timeout_s)[0])


def _run(link: socket.socket, arguments: list[str], env: dict[str, str]) -> tuple[int, str]:
    os.environ.update(env.items() - os.environ.items())
    for name in os.environ.keys() - env.keys():
        del os.environ[name]
    with open(memfd_create("output"), "w+") as output:  # a daemon may keep a pipe open
        process = forks.start(
            isolated.command("mount.cli.main", *arguments),
            stdin=subprocess.DEVNULL,
            stdout=output,
            preexec_fn=partial(
                prepare_child, CATCHABLE - {signal.SIGTERM, signal.SIGCHLD}, signal.SIGTERM
            ),
        )
        while process.poll() is None and not _is_readable(link, POLL_S):
            pass
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(2 * KILL_TIMEOUT_S)
        process.kill()  # it may be waiting for the store, with SIGTERM blocked
        process.wait()
        output.seek(0)
        return process.returncode, output.read()


def main() -> None:
    forks.allow()
    link = socket.socket(fileno=0)
    for module in sys.argv[1:]:
        if _is_readable(link, 0):
            break  # the worker imports the rest while etcd starts
        with contextlib.suppress(Exception):  # the process that needs it reports the error
            importlib.import_module(module)
    for line in link.makefile("rb"):
        try:
            reply = _run(link, *json.loads(line))
        except OSError as error:
            reply = 1, json.dumps({"error": f"cannot start a process: {error.strerror}"})
        link.sendall(json.dumps(reply).encode() + b"\n")
