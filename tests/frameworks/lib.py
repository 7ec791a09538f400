"""Helpers for the framework tests: optional imports, and processes with a time limit.

Frameworks are imported when a test runs, not when it is collected. So the quick tests stay quick, and a machine without
torch can run the other tests.
"""

import contextlib
import importlib
import importlib.util
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

import pytest

from tests.support.forking.warm_python import Script
from tests.support.waiting import DEADLINE_S, PROGRAM_S, wait_until

Process = subprocess.Popen[bytes] | Script
JOBS = Path(__file__).parent / "jobs"
# The tests run on two cores, so each process uses one thread. The frameworks must not access the network.
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "TRANSFORMERS_OFFLINE": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "CUDA_VISIBLE_DEVICES": "",
    "PYTHONDONTWRITEBYTECODE": "1",
    "GIT_CONFIG_GLOBAL": "/dev/null",
    "GIT_CONFIG_SYSTEM": "/dev/null",
}
# local processes must find each other even if the machine's host name does not resolve
LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "MASTER_ADDR": "127.0.0.1"}


def need(module: str) -> Any:
    """Imports and returns a module. Skips the test if it is missing."""
    try:
        return importlib.import_module(module)
    except ImportError as exc:
        pytest.skip(f"{module} is not installed ({exc}); tests/run.sh installs it")


def need_installed(module: str) -> None:
    """Skips the test if a module is missing. Does not import it, which can take seconds."""
    if importlib.util.find_spec(module) is None:
        pytest.skip(f"{module} is not installed; tests/run.sh installs it")


def need_command(command: str) -> str:
    """Returns the path of a command. Skips the test if it is missing."""
    found = shutil.which(command)
    if found is None:
        pytest.skip(f"{command} is not installed; tests/run.sh installs it")
    return str(found)


def run(
    *command: str | os.PathLike[str],
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
) -> str:
    """Runs a command and returns its output. Raises AssertionError with the output if it fails or takes too long."""
    return run_all([command], cwd=cwd, envs=[env or {}])[0]


def run_all(
    commands: Sequence[Sequence[str | os.PathLike[str]]],
    *,
    envs: Sequence[Mapping[str, str]],
    cwd: Path | None = None,
) -> list[str]:
    """Runs commands in parallel. Returns the output of each (stdout and stderr together).

    Each command has its own session, so that its child processes can be killed with it. Output goes to files, because a
    pipe could be full, or kept open by a child process.
    """
    outputs = [tempfile.TemporaryFile() for _ in commands]  # noqa: SIM115 closed below
    processes: list[Process] = []
    timed_out = False
    try:
        for command, env, output in zip(commands, envs, outputs, strict=True):
            processes.append(start(command, output, cwd=cwd, env=env))
        try:
            _wait(processes)
        except AssertionError:
            timed_out = True
    finally:
        for process in processes:
            kill_session(process)
    texts = []
    for output in outputs:
        output.seek(0)
        texts.append(output.read().decode(errors="replace"))
        output.close()
    codes = [process.returncode for process in processes]
    if timed_out or any(codes):
        shown = "\n".join(
            f"--- {' '.join(map(str, command))}: exit status {code}\n{text[-6000:]}"
            for command, code, text in zip(commands, codes, texts, strict=True)
        )
        raise AssertionError(
            f"{f'not done within {PROGRAM_S} s' if timed_out else 'failed'}:\n{shown}"
        )
    return texts


def start(
    command: Sequence[str | os.PathLike[str]],
    output: IO[bytes],
    *,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
) -> Process:
    """Starts a command in its own session. `kill_session` ends it."""
    program, *arguments = map(os.fspath, command)
    full_env = {**os.environ, **ENVIRONMENT, **(env or {})}
    if program == sys.executable and arguments[0].endswith(".py"):
        return Script(
            arguments,
            server="frameworks",
            env=full_env,
            cwd=cwd or os.getcwd(),
            stdout=output,
            stderr=output,
        )
    return subprocess.Popen(
        [program, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        cwd=cwd,
        env=full_env,
        start_new_session=True,
    )


def _wait(processes: Sequence[Process]) -> None:
    """Waits until all have exited or one has failed. The others could wait for that one forever."""

    def ended() -> bool:
        codes = [process.poll() for process in processes]
        return None not in codes or any(codes)

    wait_until(ended, "the end of the processes", interval_s=0.01, limit_s=PROGRAM_S)


def kill_session(process: Process) -> None:
    """Kills a process that `start` has started, and all its child processes."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait(DEADLINE_S)


def jobs(name: str, *argument_lists: Sequence[str | os.PathLike[str]]) -> list[Any]:
    """Runs jobs/NAME.py with each list of arguments, in parallel. Returns the last line of each output, decoded."""
    commands = [(sys.executable, JOBS / f"{name}.py", *arguments) for arguments in argument_lists]
    outputs = run_all(commands, envs=[{}] * len(commands))
    return [json.loads(output.splitlines()[-1]) for output in outputs]


def ranks(
    name: str,
    world_size: int,
    *arguments: str | os.PathLike[str],
    places: Sequence[str | os.PathLike[str]] = (),
    env: Mapping[str, str] | None = None,
) -> None:
    """Runs jobs/NAME.py as `world_size` ranks, with the environment variables that torchrun sets.

    *places*: one more argument, which differs between ranks (the paths of one directory on several nodes).
    """
    with tempfile.TemporaryDirectory() as rendezvous:
        envs = [
            {
                "RANK": str(rank),
                "LOCAL_RANK": str(rank),
                "WORLD_SIZE": str(world_size),
                "RENDEZVOUS_FILE": f"{rendezvous}/store",
                **LOOPBACK,
                **(env or {}),
            }
            for rank in range(world_size)
        ]
        command = (sys.executable, JOBS / f"{name}.py", *arguments)
        commands = [
            (*command, places[rank % len(places)]) if places else command
            for rank in range(world_size)
        ]
        run_all(commands, envs=envs)
