"""Runs Python scripts in forks of a process that has already imported their modules.

Importing torch takes seconds of CPU time, importing the commands of ckptfs a tenth of a second, and the tests run
thousands of scripts. Each script still has a process of its own, with its own session, environment and output.
"""

import ast
import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import resource
import runpy
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from multiprocessing import connection
from pathlib import Path
from typing import IO, Any, NoReturn

REPO_ROOT = Path(__file__).resolve().parents[3]
MESSAGE_BYTES = 1 << 20
ROOM_FOR_ARGUMENTS = (
    " " * 8000
)  # for those of forked daemons (tests.support.forking.forked_daemons)


class Script:
    """A running script, with the part of the interface of subprocess.Popen that the tests use.

    *server*: scripts with the same name here share a process that imports for them.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        *,
        server: str,
        env: Mapping[str, str],
        cwd: str | os.PathLike[str],
        stdout: IO[bytes],
        stderr: IO[bytes],
    ) -> None:
        self.returncode: int | None = None
        self._link, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        message = {"arguments": arguments, "env": dict(env), "cwd": os.fspath(cwd)}
        message["inherited"] = _inherited()
        with theirs:
            fds = [theirs.fileno(), stdout.fileno(), stderr.fileno()]
            socket.send_fds(_server(server), [json.dumps(message).encode()], fds)
        self.pid = int(self._link.recv(100))

    def fileno(self) -> int:
        """Returns a descriptor that is readable when the script has exited."""
        return self._link.fileno()

    def poll(self) -> int | None:
        """Returns the exit status; None while the script runs."""
        if self.returncode is None and connection.wait([self._link], 0):
            self.wait()
        return self.returncode

    def wait(self, timeout_s: float | None = None) -> int:
        """Waits for the script to exit, and returns its exit status. Raises TimeoutError."""
        if self.returncode is None:
            self._link.settimeout(timeout_s)
            self.returncode = int(self._link.recv(100))
            self._link.close()
        return self.returncode


def _inherited() -> dict[str, Any]:
    """Returns what a child would inherit now. A server has the state of the test that started it."""
    status = Path("/proc/self/status").read_text()  # os.umask() would change it for other threads
    limits = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]
    return {
        "umask": int(status.split("Umask:")[1].split()[0], 8),
        "cores": list(os.sched_getaffinity(0)),
        "limits": [(number, resource.getrlimit(number)) for number in limits],
    }


def _inherit(umask: int, cores: list[int], limits: list[tuple[int, tuple[int, int]]]) -> None:
    os.umask(umask)
    os.sched_setaffinity(0, cores)
    for number, values in limits:
        resource.setrlimit(number, values)


@functools.cache
def _server(name: str) -> socket.socket:
    """Starts a process that forks. It exits when this process does."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        subprocess.Popen(
            [sys.executable, __file__, str(theirs.fileno()), name, ROOM_FOR_ARGUMENTS],
            env=os.environ | {"PYTHONPATH": str(REPO_ROOT)},
            stdin=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
        )
    return ours


def _import_modules_of(script: str) -> None:
    tree = ast.parse(Path(script).read_text())
    tree.body = [node for node in tree.body if isinstance(node, (ast.Import, ast.ImportFrom))]
    # the script itself reports a missing module
    with contextlib.suppress(ImportError):
        exec(compile(tree, script, "exec"), {})
        # Otherwise the first optimizer of each script imports this, which takes a second.
        if "torch" in sys.modules:
            importlib.import_module("torch._dynamo")


def _serve(requests: socket.socket) -> bool:
    """Forks for each request until the client exits. Returns True in each process that is to run a script."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        data, fds, _, _ = socket.recv_fds(requests, MESSAGE_BYTES, 3)
        if not data:
            return False
        request = json.loads(data)
        os.environ.clear()
        os.environ.update(request["env"])
        sys.argv = request["arguments"]
        sys.path[0] = os.path.dirname(sys.argv[0])
        _import_modules_of(sys.argv[0])
        gc.freeze()
        if os.fork() == 0:
            break
        for fd in fds:
            os.close(fd)
    requests.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    link, *outputs = fds
    if pid := os.fork():
        # this process reports how the script ended
        os.write(link, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    os.setsid()
    _inherit(**request["inherited"])
    os.write(link, b"%d" % os.getpid())
    os.close(link)
    for number, output in enumerate(outputs, 1):
        os.dup2(output, number)
        os.close(output)
    # new objects, because a pipe cannot seek and a file can
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", 1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    os.chdir(request["cwd"])
    return True


def run_and_exit(run: Callable[[], object]) -> NoReturn:
    """Calls *run* and exits as Python does, but without deleting all modules, which takes longer than most scripts."""
    status: object = 1
    try:
        status = run()
    except SystemExit as done:
        status = done.code
    except BaseException:
        sys.excepthook(*sys.exc_info())  # type: ignore[arg-type]
    if isinstance(status, str):
        print(status, file=sys.stderr)
        status = 1
    threading._shutdown()  # type: ignore[attr-defined]  # waits for the other threads
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status if isinstance(status, int) else 0)


if __name__ == "__main__" and _serve(socket.socket(fileno=int(sys.argv[1]))):
    run_and_exit(lambda: runpy.run_path(sys.argv[0], run_name="__main__") and None)
