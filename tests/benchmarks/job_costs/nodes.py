"""Nodes, and job steps on them as Slurm runs them with proctrack/cgroup: no process outlives its task."""

import json
import os
import signal
import subprocess
import threading
import time
from pathlib import Path

from tests.deploy.platforms.slurm import NODE_SETUP, USER
from tests.support import harness
from tests.support.waiting import PROGRAM_S, wait_until


class Node:
    """Has its own network, host name, /tmp and /dev/shm."""

    def __init__(self, net, name, hosts):
        self.name, self._net, self._hosts = name, net, hosts
        self._boot()

    def _boot(self):
        setup = "sh", "-c", f"{NODE_SETUP}echo; exec sleep inf", "-", self.name, self._hosts
        self._holder = subprocess.Popen(
            [*self._net.prefix(self.name), "unshare", "--mount", "--uts", *setup],
            stdout=subprocess.PIPE,
        )
        with self._holder.stdout as output:
            assert output.readline(), f"node {self.name} has not started"
        self._net.heal(self.name)

    def start(self, command, env, output):
        enter = f"nsenter -t {self._holder.pid} -n -u -m -S {USER} -G {USER}".split()
        return subprocess.Popen(
            [*enter, *command], env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )

    def signal(self, number):
        """Signals all processes, and returns whether there were any."""
        namespace = Path(self._net.namespace_file(self.name)).name
        listed = subprocess.check_output(["ip", "netns", "pids", namespace])
        pids = set(map(int, listed.split())) - {self._holder.pid}
        for pid in pids:
            harness.kill_pid(pid, number)
        return bool(pids)

    def kill(self):
        self.signal(signal.SIGSTOP)  # none can react to the end of another
        wait_until(lambda: not self.signal(signal.SIGKILL), "the end of a node's processes")

    def cut_power(self):
        self._net.cut(self.name)
        self.kill()

    def reboot(self):
        self.close()
        self._boot()

    def logs(self):
        shm = Path(f"/proc/{self._holder.pid}/root/dev/shm")
        return "".join(path.read_text(errors="replace") for path in shm.glob("ckptfs-*/*/log"))

    def close(self):
        self.kill()
        self._holder.kill()
        self._holder.wait()


class Step:
    """Runs *command* on each node, with the plan of its rank as the last argument."""

    def __init__(self, nodes, command, plan, env, records, output):
        self._nodes, self._records, self._tasks = list(nodes), records, []
        records.mkdir()
        (records / "events").touch()
        for path in (records, records / "events"):
            os.chown(path, USER, USER)
        self._events, self._read_bytes = [], 0
        self._statuses, self._ended_s = [], 0
        self._began_s = time.monotonic()
        for rank, node in enumerate(nodes):
            place = {"SLURM_PROCID": str(rank), "SLURMD_NODENAME": node.name}
            own = json.dumps(plan | {"rank": rank, "records": str(records)})
            task = node.start([*command, own], env | place, output)
            self._tasks.append(threading.Thread(target=self._reap, args=(task, node), daemon=True))
            self._tasks[-1].start()

    def _reap(self, task, node):
        self._statuses.append(task.wait())
        self._ended_s = time.monotonic()
        node.kill()

    def events(self, name, rank=0):
        """Returns the events of a rank; with None, those of all ranks."""
        with open(self._records / "events", "rb") as file:
            file.seek(self._read_bytes)
            for line in file.read().split(b"\n")[:-1]:
                self._events.append(json.loads(line))
                self._read_bytes += len(line) + 1
        return [one for one in self._events if one["event"] == name and rank in (None, one["rank"])]

    def wait_for(self, name):
        """Returns the first such event of rank 0."""

        def events():
            was_running, events = self.is_running(), self.events(name)
            assert events or was_running, f"a task has ended before the event {name!r}"
            return events

        return wait_until(events, f"the event {name!r}", 0.1, limit_s=PROGRAM_S)[0]

    def start_s(self):
        """Returns the seconds until the command ran on all nodes."""
        return max(event["at_s"] for event in self.events("started", None)) - self._began_s

    def wait_for_success(self):
        """Returns the time at which the last task has ended."""
        ended_s = self.end_within(PROGRAM_S)
        assert not any(self._statuses), f"the tasks have ended with {self._statuses}"
        return ended_s

    def is_running(self):
        return not self._statuses

    def terminate(self):
        for node in self._nodes:
            node.signal(signal.SIGTERM)

    def end_within(self, limit_s):
        """Waits for the tasks, and kills those that take longer. Returns the time at which the last has ended."""
        deadline_s = time.monotonic() + limit_s
        for task in self._tasks:
            task.join(max(0, deadline_s - time.monotonic()))
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for node in self._nodes:
                node.signal(number)
        for node, task in zip(self._nodes, self._tasks, strict=True):
            node.kill()
            task.join()
        return self._ended_s
