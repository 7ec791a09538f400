"""The command of a generated job on one node. Processes take turns by a counter in a shared file."""

import contextlib
import os
import pickle
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests.cluster.generated.script import JobScript
from tests.cluster.generated.trees import read_directory

PAUSE_S, POLL_S = 3.0, 0.01


def make_call(script, call, files):
    """Makes a call in the working directory. *files*: the open descriptors by path."""
    path = call.path
    match call.kind:
        case "open":
            files[path] = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
            os.write(files[path], call.argument.halves()[0])
        case "close":
            os.write(files[path], call.argument.halves()[1])
            os.close(files.pop(path))
        case "log":
            if path not in files:
                files[path] = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
            os.write(files[path], call.argument)
            if script.habits.log == "append":
                os.close(files.pop(path))
        case "wait":
            if "CKPTFS_DIR" in os.environ:
                subprocess.run(
                    [Path(sys.executable).with_name("ckptfs"), "wait", "-q", "."], check=True
                )
        case "rename":
            os.rename(path, call.argument)
        case "symlink":
            os.symlink(call.argument.text, path)
        case _:
            getattr(os, call.kind)(path)


def _play(script, process, counter, stop):
    """*counter*: its size is the number of finished calls."""
    files = {}
    for number, call in enumerate(script.calls[:stop]):
        if call.process == process:
            while counter.stat().st_size < number:
                time.sleep(POLL_S)
            time.sleep(call.at_s - script.calls[max(0, number - 1)].at_s)
            make_call(script, call, files)
            os.truncate(counter, number + 1)


def main(action, path, *numbers):
    os.chdir(os.environ["CKPTFS_DIR"])
    if action == "read":
        Path(path).write_bytes(pickle.dumps(read_directory(".")))
        return
    seed, stop, node, nodes = map(int, numbers)
    script = JobScript(seed, PAUSE_S)
    for process in range(node, script.processes, nodes):
        if not os.fork():
            _play(script, process, Path(path), stop)
            break
    with contextlib.suppress(ChildProcessError):
        while True:
            assert not os.wait()[1]
    if stop < len(script.calls):
        signal.pause()


if __name__ == "__main__":
    main(*sys.argv[1:])
