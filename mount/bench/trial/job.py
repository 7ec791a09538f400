"""Runs one task of a benchmark under `ckptfs run --over`, and frees its RAM however it ends."""

import contextlib
import json
import os
import select
import subprocess
import time
from pathlib import Path
from typing import Any

from fs.errors import CkptfsError
from fs.syscalls import memfd_create
from mount.bench.trial.crew import Crew
from mount.bench.trial.shard import MARKER
from mount.lifecycle import MountBusy
from mount.run.node import places, unmounting
from mount.run.node.kill_daemons import halt
from mount.system import isolated, namespaces
from mount.system.run_dir import RunDir, base_dir

NAME = "ckptfs-bench-"
POLL_S = 0.1
DRAIN_S = 1  # nobody needs an upload that is left at the end
END_S, HURRIED_END_S = 60.0, 10.0  # Slurm usually kills 30 s after its signal


class BenchJob:
    """Starts mount.bench.trial.rank on a mount over *directory*."""

    def __init__(self, crew: Crew, directory: Path, shard_bytes: int) -> None:
        self._crew = crew
        self._run = RunDir(NAME + crew.path.name[-12:], base_dir(namespaces.true_identity().uid))
        for path in self._run.path.parent.glob(f"{NAME}*"):  # of killed benchmarks
            if path != self._run.path:
                with contextlib.suppress(CkptfsError, OSError):
                    _erase(RunDir(path.name, path.parent))
        options = ["--over", str(directory), "--name", self._run.name, "--commit", MARKER]
        options += ["--nodes", "1"] * crew.place.is_one_node
        rank = isolated.command("mount.bench.trial.rank", str(crew.place.rank), str(shard_bytes))
        self._output_fd = memfd_create("output")
        self._process = subprocess.Popen(
            isolated.command("mount.cli.main", "run", *options, "--", *rank),
            env=os.environ | {"CKPTFS_UMOUNT_DRAIN_S": str(DRAIN_S)},
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._output_fd,
            close_fds=False,  # MPI launchers pass descriptors
            process_group=0,  # Ctrl-C goes to the benchmark only
        )
        assert self._process.stdin
        assert self._process.stdout
        self._orders, self._answers = self._process.stdin, self._process.stdout

    def ask(self, order: str, step: int = 0) -> Any:
        """Returns the answer of the job's command. Raises CkptfsError."""
        with contextlib.suppress(BrokenPipeError):
            self._orders.write(f"{order} {step}\n".encode())
        while not (is_ready := select.select([self._answers], [], [], POLL_S)[0]):
            if self._process.poll() is not None:
                break
            self._crew.check()
        if not (line := is_ready and self._answers.readline()):
            said = [line for line in self._lines() if not line.startswith(("serving", "warning"))]
            cause = "; ".join(said[-3:]) or "it was killed"
            raise CkptfsError(f"`ckptfs run` has failed (try `ckptfs doctor`): {cause}")
        if "error" in (answer := json.loads(line)):
            no_mount = (said for said in self._lines() if "without a mount" in said)
            raise CkptfsError(f"under `ckptfs run`: {next(no_mount, answer['error'])}")
        return answer["value"]

    def _lines(self) -> list[str]:
        text = os.pread(self._output_fd, 1 << 20, 0).decode(errors="replace")
        return [line.removeprefix("ckptfs: ") for line in text.splitlines()]

    def warnings(self) -> list[str]:
        """Returns those that the job's output has shown so far."""
        return [line for line in self._lines() if line.startswith("warning: ")]

    def close(self, *, is_hurried: bool) -> None:
        """Ends the job, and erases its files in RAM. Raises CkptfsError, OSError."""
        self._orders.close()
        if is_hurried:
            self._process.terminate()
        try:
            self._process.wait(HURRIED_END_S if is_hurried else END_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
            with contextlib.suppress(CkptfsError):  # another task was first
                halt(self._run)
        self._answers.close()
        os.close(self._output_fd)
        deadline_s = time.monotonic() + END_S
        while True:
            try:
                _erase(self._run)
                break
            except MountBusy:  # the other tasks of this node
                if time.monotonic() > deadline_s:
                    raise
                time.sleep(POLL_S)


def _erase(run: RunDir) -> None:
    with places.reserved(run):  # also removes the locks of a killed job
        if run.is_of_job():
            halt(run)
            unmounting.unmount(run)
            unmounting.erase(run)
