"""Gives orders to the trainer, and takes the times of its saves and loads."""

import json
import mmap
import os
import select
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click

from tests.support.waiting import DEADLINE_S, wait_until

POLL_S = 0.03
TRAINER = sys.executable, Path(__file__).with_name("trainer.py")
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}


def touch_memory(size_bytes):
    """Writes to free memory once, in huge pages: a virtual machine gets them slowly from its host."""
    with mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE)
        memory[:: mmap.PAGESIZE] = bytes(-(-size_bytes // mmap.PAGESIZE))


class Trainer:
    """A *process* that runs TRAINER with PIPES. *log* returns its last messages."""

    def __init__(self, process, log=lambda: ""):
        self._process, self._log = process, log

    def call(self, *words):
        process = self._process
        print(json.dumps(words, default=str), file=process.stdin, flush=True)
        is_ready = select.select([process.stdout], [], [], DEADLINE_S)[0]
        if not (is_ready and (line := process.stdout.readline())):
            raise click.ClickException(f"the trainer has not answered {words}\n{self._log()}")
        return json.loads(line)

    def pids(self):
        pid = self.call("pid")
        return [pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]


class Job:
    """Has one trainer for all machines that lack their own. *mib* may be a dictionary, by format."""

    def __init__(self, stack, mib, files, formats, before_save=touch_memory):
        mibs = mib if isinstance(mib, dict) else dict.fromkeys(formats, mib)
        self._amounts = {name: files if name == "small" else mibs[name] << 20 for name in formats}
        self._mib, self._before_save = min(mibs.values()), before_save
        process = stack.enter_context(subprocess.Popen(TRAINER, **PIPES))
        stack.callback(process.kill)
        self._trainer = Trainer(process)
        self._sizes = self.warm_up(self._trainer)

    def _trainer_on(self, machine):
        return getattr(machine, "trainer", None) or self._trainer

    def pids(self, system):
        return {pid for each in system.machines for pid in self._trainer_on(each).pids()}

    def warm_up(self, trainer):
        """Saves and loads each format in /dev/shm."""
        return {name: self._rehearse(trainer, name) for name in self._amounts}

    def _rehearse(self, trainer, name):
        """Returns the sizes of the files of a save, by path and in the order of saving."""
        with tempfile.TemporaryDirectory(dir="/dev/shm") as top:
            os.chown(top, os.stat(f"/proc/{trainer.call('pid')}").st_uid, -1)
            for action in ("save",) if name == "small" else ("save", "load"):
                trainer.call("run", action, name, self._amounts[name], top)
            found = {path: path.stat() for path in Path(top).rglob("*") if path.is_file()}
        paths = sorted(found, key=lambda path: (found[path].st_mtime_ns, found[path].st_ino))
        return {str(path.relative_to(top)): found[path].st_size for path in paths}

    def _do(self, action, name, machine, directory):
        """Returns when the action began, and when it ended."""
        path = machine.path / directory
        return self._trainer_on(machine).call("run", action, name, self._amounts[name], path)

    def remove(self, machine, directory):
        self._trainer_on(machine).call("remove", machine.path / directory)

    def save(self, system, name, directory, *checks):
        """Saves on the system's writer. Returns the times from the start to the end, and until each check is true."""
        system.note_usage()
        if name != "small":
            self._before_save(4 * self._amounts[name])
        began_s, ended_s = self._do("save", name, system.writer, directory)
        times_s = [ended_s - began_s]
        for check in checks:
            wait_until(lambda check=check: check(directory, self._sizes[name]), "a copy", POLL_S)
            times_s.append(time.monotonic() - began_s)
        return times_s

    def prepare_load(self):
        touch_memory(3 * self._mib << 20)

    def load_s(self, machine, name, directory):
        """Returns how long a load takes."""
        self.prepare_load()
        began_s, ended_s = self._do("load", name, machine, directory)
        return ended_s - began_s

    def loaded_at_s(self, machine, name, directory):
        """Loads at once, and returns when that has ended."""
        return self._do("load", name, machine, directory)[1]
