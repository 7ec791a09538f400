"""Starts `ckptfs run` as on the nodes of a job: each has its own memory, and all share a home and a store."""

import contextlib
import json
import os
import re
import signal
from pathlib import Path

from tests.support import daemon_logs, harness
from tests.support.forking.warm_python import Script
from tests.support.harness import Mount
from tests.support.waiting import PROGRAM_S, wait_until
from tests.support.walking import paths_below


def without_routine(output: str) -> str:
    """Removes the lines with which each job starts and ends, and the notices that a node waits."""
    routine = "serving|(warm|cold) start:|waiting for|(warning: )?nothing was written|so far,"
    routine += "|newest (durable|stored)"  # 0.6.0 says "stored"
    return re.sub(
        rf"(ckptfs: ({routine}|last upload:)|warning: in this container,) .*\n", "", output
    )


class Task:
    """One `ckptfs run` with a shell script as its command."""

    def __init__(self, node: Mount, output: Path, arguments: list[str], env: dict[str, str]):
        self.node = node
        self._output = output
        with open(output, "wb") as file:
            self.process = Script(
                [harness.RUN_CKPTFS, "run", *arguments],
                server="ckptfs",
                env=env,
                cwd="/",
                stdout=file,
                stderr=file,
            )

    @property
    def output(self) -> str:
        return without_routine(self.whole_output)

    @property
    def whole_output(self) -> str:
        return self._output.read_text()

    @property
    def last_line(self) -> str:
        return self._output.read_text().splitlines()[-1]

    def wait(self) -> int:
        return self.process.wait(PROGRAM_S)

    def succeeds(self) -> str:
        assert self.wait() == 0, self.output
        return self.output

    def until_printed(self, text: str) -> None:
        def is_printed() -> bool:
            is_running = harness.pid_alive(self.process.pid)
            assert is_running or text in self.output, self.output
            return text in self.output

        wait_until(is_printed, f"the output {text!r}")

    def signal_all(self, number: int) -> None:
        """Signals all processes of the node, as Slurm does with those of a cgroup."""
        for pid in {*self.node.pids(), self.process.pid}:
            harness.kill_pid(pid, number)

    def kill_all(self) -> None:
        self.signal_all(signal.SIGSTOP)  # none can react to the end of another
        wait_until(lambda: self.signal_all(signal.SIGKILL) or not self.node.pids(), "the kill")
        self.wait()


class JobSite:
    """Scripts find a directory for flags in $SHARED, and can call `await FLAG`."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.store, self.home, self.config = base / "store", base / "home", base / "job.toml"
        self.board = self.store / f".ckptfs-tier/jobs-{os.getuid()}"
        self.store.mkdir()
        self.home.mkdir()
        self.config.touch()
        self.nodes: dict[str, Mount] = {}
        self.tasks: list[Task] = []
        daemon_logs.watch(base, "output-*")

    def start(self, script: str, *options: str, node: str = "a", **variables: object) -> Task:
        if node not in self.nodes:
            self.nodes[node] = Mount.prepare()
        machine = self.nodes[node]
        env = {
            key: value
            for key, value in machine.env.items()
            if not key.startswith(("SLURM", "KUBERNETES"))
        }
        env |= {"HOME": str(self.home), "SHARED": str(self.base)}
        env |= {name: str(value) for name, value in variables.items()}
        helpers = 'set -e; await() { until [ -e "$SHARED/$1" ]; do sleep 0.05; done; }\n'
        common = ["--size", "256MiB", "--config", str(self.config)]
        common += [] if "--durable" in options else ["--durable", str(self.store)]
        arguments = [*common, *options, "--", "sh", "-c", helpers + script]
        output = self.base / f"output-{len(self.tasks)}"
        self.tasks.append(Task(machine, output, arguments, env))
        return self.tasks[-1]

    def start_step(
        self, scripts: dict[str, str], *options: str, restarts: int = 0, step: int = 0
    ) -> list[Task]:
        """Starts a script on each node, with the variables that srun sets."""
        for node in scripts.keys() - self.nodes.keys():
            self.nodes[node] = Mount.prepare()
        options += ("--listen", "127.0.0.1") if len(scripts) > 1 else ()
        return [
            self.start(
                script,
                *("--mountpoint", str(self.nodes[node].path), *options),
                node=node,
                SLURM_JOB_ID=7,
                SLURM_STEP_ID=step,
                SLURM_RESTART_COUNT=restarts,
                SLURM_STEP_NUM_NODES=len(scripts),
                SLURM_STEP_NUM_TASKS=len(scripts),
                SLURM_PROCID=rank,
                SLURMD_NODENAME=node,
            )
            for rank, (node, script) in enumerate(scripts.items())
        ]

    def start_ranks(
        self, scripts: dict[str, str], *options: str, **variables: object
    ) -> list[Task]:
        """Starts a script on each node, without a shared home. "{}" in options and variables stands for the rank."""
        for node in scripts.keys() - self.nodes.keys():
            self.nodes[node] = Mount.prepare()
        return [
            self.start(
                script,
                *(
                    ()
                    if "--mountpoint" in options
                    else ("--mountpoint", str(self.nodes[node].path))
                ),
                *(option.format(rank) for option in options),
                node=node,
                HOME=self.home / node,
                **{name: str(value).format(rank) for name, value in variables.items()},
            )
            for rank, (node, script) in enumerate(scripts.items())
        ]

    def is_released(self) -> bool:
        return json.loads((self.store / ".ckptfs-tier/owner").read_bytes())["released"]

    def flag(self, name: str) -> None:
        (self.base / name).touch()

    def leftovers(self) -> list[object]:
        """Returns the mounts, processes and files that jobs have left on the nodes, in the home and on the board."""
        left: list[object] = [path for path in paths_below(self.home) if path.is_file()]
        left += paths_below(self.board)
        for node in self.nodes.values():
            left += [*harness.mounts_under(node.base), *node.pids()]
            left += [path for path in paths_below(node.run_dir) if path.is_file()]
        return left

    def close(self) -> None:
        daemon_logs.release(self.base)
        for node in self.nodes.values():
            for run in node.run_dir.glob("job-*"):
                node.name = run.name
                default = Path(f"/tmp/ckptfs-{os.getuid()}", run.name)
                harness.detach(str(default))
                with contextlib.suppress(FileNotFoundError):
                    default.rmdir()
            node.close()
