"""A script of several savers and jobs, with the files that no recovery may take or bring back."""

import bisect
import math
import random
from collections.abc import Collection, Sequence
from typing import NamedTuple

from tests.cluster.generated.habits import ERROR, MIXTURE, JobHabits
from tests.cluster.generated.saver import Saver
from tests.cluster.generated.trees import Contents, after

NODES = 3
PAUSE_S = 90.0
LAST_WAIT_S = 60  # from a final model to the latest failure


class SavingProcess(Saver):
    """One process that does as it is asked, from *born_s* on. *outputs*: its finished work, by path."""

    def __init__(self, habits, rng, number=0, born_s=0.0):
        super().__init__(habits, rng, PAUSE_S)
        self.number, self.born_s, self._now_s = number, born_s, born_s
        self.outputs, self._inside = {}, None

    @property
    def now_s(self):
        return self._now_s

    def sleep(self, length_s):
        self._now_s += length_s

    def sleep_until(self, at_s):
        self._now_s = max(self._now_s, at_s)

    def save(self, save, *, output=None, rotates=True):
        """Writes a save, and returns the time of its end. *output*: a path to write after its first weights."""
        self._inside = output
        self._rotate(save, "before" * rotates)
        self._save(save)
        ended_s = self._now_s
        self._rotate(save, "after" * rotates)
        return ended_s

    def rotate_for(self, other, save):
        """Deletes an old save of another process, as a driver does."""
        other.sleep_until(self._now_s)
        count = len(other.calls)
        other._rotate(save, "after")
        self.calls += other.calls[count:]
        del other.calls[count:]
        self.sleep_until(other.now_s)

    def write_output(self, path):
        suffix = "." + path.rpartition(".")[2]
        size = 0 if suffix in (".json", ".txt") else self.habits.size
        self.outputs[path] = Contents(f'{{"output": "{path}"}}', form=suffix, size=size)
        self._write(path, self.outputs[path])

    def write_state(self, path, save, version=0):
        text = f'{{"step": {save * self.habits.stride}, "version": {version}, "lr": 0.001}}'
        self._write(path, Contents(text, save))

    def delete_saves(self):
        """Deletes all that it has written below its home, but for outputs."""
        home = self.habits.home
        names = {
            path.removeprefix(home).partition("/")[0]
            for path in self._tree
            if path.startswith(home)
        }
        self._remove(
            *(home + name for name in sorted(names) if name and home + name not in self.outputs)
        )

    def exit(self):
        self._call("exit", "")

    def _write(self, path, contents, process=0, *, is_renamed=False):
        super()._write(path, contents, process, is_renamed=is_renamed)
        if self._inside and contents.size:
            path, self._inside = self._inside, None
            self.write_output(path)


class Job(NamedTuple):
    """The files below *top* that one program loads together: a save of each of *savers*, and the file *state*.

    *ends_s*: when each save was finished. *span_s*: when it is the running trial of its sweep.
    *deleted*: the weights of earlier trials. *is_finished*: it has no need to resume.
    """

    savers: Sequence[JobHabits]
    ends_s: Sequence[float]
    state: str = ""
    top: str = ""
    span_s: tuple[float, float] = 0, math.inf
    deleted: Collection[Contents] = ()
    is_finished: bool = False

    def load(self, tree):
        """Returns the save from which the job resumes (0: it starts anew), ERROR or MIXTURE."""
        saves = {habits.load(tree) for habits in self.savers}
        if self.state:
            saves.add(getattr(tree[self.state], "save", ERROR) if self.state in tree else 0)
        if ERROR in saves:
            return ERROR
        return saves.pop() if len(saves) == 1 else MIXTURE


class Workload:
    """Merges the calls of *processes*. It has the attributes of a JobScript that its players need.

    *risky_s*: the spans of time that get most failures. *since_s*: no failure is earlier.
    *is_declared*: a declaration ends all that a job loads. *is_spread*: process n runs on node n % NODES.
    """

    def __init__(
        self, seed, processes, jobs, risky_s, *, since_s, is_declared,
        has_launcher=False, is_spread=False, loses_node=False,
    ):  # fmt: skip
        self.seed, self.jobs, self.is_declared = seed, jobs, is_declared
        self.is_spread, self.loses_node = is_spread, loses_node
        self.launchers = (1,) * has_launcher
        self.habits, self.pause_s = jobs[0].savers[0], PAUSE_S
        self.processes = 1 + max(process.number for process in processes)
        self.born_s = {one.number: one.born_s for one in processes if one.number and one.born_s}
        self.outputs = {path: one for process in processes for path, one in process.outputs.items()}
        self.save_bytes = sum(
            contents.size for habits in jobs[0].savers for contents, _ in habits.files(1).values()
        )
        self.calls, tree = [], {}
        calls = (call._replace(process=one.number) for one in processes for call in one.calls)
        for call in sorted(calls, key=lambda call: call.at_s):
            if call.kind != "mkdir" or call.path + "/" not in tree:
                self.calls.append(call)
                tree = after(tree, call)
        self._times_s = [call.at_s for call in self.calls]
        self._risky_s, self._since_s = risky_s, since_s

    def moments(self, count):
        """Returns the numbers of calls after which to fail, two thirds of them at risky times."""
        rng = random.Random(f"moments {self.seed}")
        first = bisect.bisect_left(self._times_s, self._since_s) + 1
        possible = range(first, len(self.calls) + 1)
        risky = [
            done
            for done in possible
            if any(low <= self._times_s[done - 1] <= high for low, high in self._risky_s)
        ]
        chosen = rng.sample(risky, min(len(risky), 2 * count // 3))
        others = [done for done in possible if done not in chosen]
        return chosen + rng.sample(others, min(len(others), count - len(chosen)))

    def fail_after(self, done):
        """Chooses the time of the failure, the lost node, and how long the pure planner takes for a copy."""
        rng = random.Random(f"failure {self.seed} {done}")
        last_s, *next_s = self._times_s[done - 1 : done + 1]
        self.stop = done
        self.fails_at_s = rng.uniform(
            last_s, next_s[0] if next_s else max(last_s + 1, self._since_s + LAST_WAIT_S)
        )
        self.lost_rank, self.copy_s = rng.randrange(self.processes), rng.choice((1, 5, 20))

    def is_on_lost_node(self, process):
        return self.loses_node and process % NODES == self.lost_rank % NODES

    def last_closes(self, length_s):
        """Returns the calls that have closed a file on the lost node shortly before the failure."""
        return [
            call
            for call in self.calls[: self.stop]
            if call.kind == "close" and self.is_on_lost_node(call.process)
            if call.at_s > self.fails_at_s - length_s
        ]
