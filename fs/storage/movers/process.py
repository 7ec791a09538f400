"""The main program of a mover: python -IS process.py MODULE PROTOCOL WORKER_PID SEARCH_PATH...

Invariants:
- It exits with its worker: its control socket (stdin) closes, and the kernel sends SIGKILL.
- It imports only the modules of its program, from the search path of its worker.
- It writes no log. The worker logs its errors.
"""

import contextlib
import ctypes
import gc
import importlib
import os
import signal
import socket
import sys
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fs.storage.movers.channel import MoverProgram

PR_SET_PDEATHSIG = 1
SETUP_BYTES = 1 << 20


def _start_program(control: socket.socket, module: str, protocol: int) -> MoverProgram:
    from fs.storage.movers.channel import PROTOCOL

    if protocol != PROTOCOL:
        raise ImportError("another version of ckptfs is installed now; run `ckptfs restart`")
    program: MoverProgram = importlib.import_module(module).start_program(control.recv(SETUP_BYTES))
    return program


def _serve(program: MoverProgram, channel: socket.socket) -> None:
    with channel:
        program.serve(channel)


def _accept_channels(control: socket.socket, program: MoverProgram) -> None:
    from fs.storage.movers.channel import PING, READY

    control.send(READY)
    while True:
        message, fds, _, _ = socket.recv_fds(control, 16, 1)
        if not message:
            return
        if message == PING:
            control.send(READY)
        for fd in fds:
            channel = socket.socket(fileno=fd)
            try:
                threading.Thread(target=_serve, args=(program, channel), daemon=True).start()
            except RuntimeError:  # the process limit is reached
                channel.close()


def main() -> None:
    """Serves channels until the worker closes the control socket."""
    module, protocol, worker_pid, *sys.path[:] = sys.argv[1:]
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != int(worker_pid):
        return
    control = socket.socket(fileno=0)
    gc.disable()  # imports create no garbage
    with contextlib.suppress(OSError):
        try:
            program = _start_program(control, module, int(protocol))
        except Exception as error:
            control.send(str(error).encode(errors="replace")[:1000])
            return
        gc.freeze()
        gc.enable()
        _accept_channels(control, program)


if __name__ == "__main__":
    main()
    os._exit(0)
