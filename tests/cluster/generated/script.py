"""Turns a seed into the calls of a job, and the moment of its failure."""

import random

from tests.cluster.generated.habits import SAVES, JobHabits
from tests.cluster.generated.saver import Saver
from tests.cluster.generated.trees import EMPTY, LOG, SWEEP, Contents

VALIDATION_S, AFTER_FINAL_S, EXPORT_S, RESTART_S = 2, 10, 20, 10


class JobScript(Saver):
    """*pause_s*: between saves. The job fails at *fails_at_s*, in half of all seeds inside a save."""

    def __init__(self, seed, pause_s=90.0, has_commit=False, **chosen):
        self.seed, rng = seed, random.Random(f"job {seed}")
        habits = JobHabits(rng, has_commit=has_commit, **chosen)
        super().__init__(habits, rng, pause_s)
        self.processes = habits.ranks + habits.samplers + habits.old_ranks + bool(habits.old_ranks)
        self.born_s = {}  # by process, if it starts later than the script
        self.save_bytes = sum(contents.size for contents, _ in habits.files(1).values())
        self.save_bytes += habits.end_bytes
        self._begins_s, self._ends_s = {}, {}
        self.final = {}  # the files of a smaller last save
        self._train()
        self._sample()
        self.calls = sorted(map(self._with_phase, self.calls), key=lambda call: call.at_s)
        save = rng.randint(1, SAVES - 1)
        save = habits.resumes_after + 1 if habits.resumes_after else save
        other_s = rng.choice([self._begins_s[save], self._begins_s[save + 1]])
        self.fails_at_s = rng.uniform(self._ends_s[save], other_s)
        if self.final:
            self.fails_at_s = self._final_s + AFTER_FINAL_S
        self.lost_rank = rng.randrange(habits.ranks)
        self.stop = self._calls_until(self.fails_at_s)
        self.ends = list(map(self._calls_until, self._ends_s.values()))

    def saves_after(self, calls):
        return sum(end <= calls for end in self.ends)

    def _calls_until(self, at_s):
        return sum(call.at_s <= at_s for call in self.calls)

    def _with_phase(self, call):
        phases = (one for one, (low, high) in self._phases.items() if low < call.at_s <= high)
        return call._replace(phase=next(phases, 0))

    def _train(self):
        habits = self.habits
        self._write("config.yaml", Contents("learning_rate: 0.001\nlayers: twelve\nloss: l2\n"))
        for save in range(1, SAVES + 1):
            self._now_s += self.pause_s / 2
            if habits.log:
                self._call("log", LOG, f"loss {1 / save:.3f}\n".encode())
            self._now_s += self.pause_s / 2
            if habits.exports:
                self._write(
                    f"policy_{save}.pt", habits.weights("policy", save)._replace(save=0, form=".pt")
                )
                self._now_s += EXPORT_S
            self._begins_s[save] = self._now_s
            self._lock(save)
            self._swap_best(save, "before")
            self._rotate(save, "before")
            self._save(save)
            self._ends_s[save] = self._now_s
            self._after_save(save)
            self._unlock(save)
        if habits.finale == "smaller":
            self._save_less()
        elif habits.finale:
            self._write("final" + habits.suffix, habits.weights("final", SAVES))
        if "delete" in habits.finale:
            self._remove(*habits.files(SAVES))

    def _lock(self, save):
        habits, path = self.habits, self.habits.lock_of(save)
        if not habits.lock:
            return
        self._make_parents(path)
        self._holder = Contents(f"4711 node{save}\n") if habits.lock in ("pid", "open") else EMPTY
        if habits.lock == "directory":
            self._call("mkdir", path)
        elif habits.lock == "link":
            self._call("symlink", path, Contents("4711@node", form="link"))
        else:
            self._call("open", path, self._holder)
        if habits.lock in ("empty", "pid"):
            self._call("close", path, self._holder)
        self._now_s += habits.lock_s[0]

    def _unlock(self, save):
        habits, path = self.habits, self.habits.lock_of(save)
        self._now_s += habits.lock_s[1]
        if habits.lock in ("open", "flock"):
            self._call("close", path, self._holder)
        if habits.lock not in ("", "flock"):
            self._remove(path)

    def _resume(self, save):
        """The job so far is killed. The ranks of the next one load its save, and so does a reader that never writes."""
        habits = self.habits
        self.calls = [call._replace(process=habits.ranks + call.process) for call in self.calls]
        self._now_s += RESTART_S
        for rank in range(habits.old_ranks):
            self._call("kill", "", process=habits.ranks + rank)
        self._now_s += RESTART_S
        weights = [path for path, (contents, _) in habits.files(save).items() if contents.size]
        for process in (*range(habits.ranks), self.processes - 1):
            self.born_s[process] = self._now_s
            for path in weights[process % len(weights) :] + weights[: process % len(weights)]:
                self._call("load", path, process=process)

    def _save_less(self):
        """Writes only the first part under the name of a further save, and goes on with other work."""
        habits = self.habits
        self._now_s += self.pause_s / 3
        for path, (contents, rank) in list(habits.files(SAVES + 1).items())[: habits.ranks]:
            self._write(path, contents, rank, is_renamed=habits.renames == "file")
            self.final[path] = contents
        self._final_s = self._now_s
        self._now_s += AFTER_FINAL_S
        self._call("log", LOG, b"uploaded\n")

    def _sample(self):
        """Each sampler opens its next file before the other one closes its own."""
        habits, turn_s = self.habits, self.pause_s / 2
        for turn in range(int(self._now_s / turn_s) + 1 if habits.samplers else 0):
            sampler, self._now_s = turn % habits.samplers, (turn + 0.1) * turn_s
            path = f"samples/{'ab'[sampler]}.dat"
            contents = Contents(f"sample {turn}.", form=".dat", size=20_000)
            if habits.force == "sweep":
                path = f"{SWEEP}{'ab'[sampler]}/step_{turn}.pt"
                contents = contents._replace(form=".pt", size=70_000)
            self._make_parents(path)
            self._call("open", path, contents, habits.ranks + sampler)
            self._now_s += 1.5 * turn_s
            self._call("close", path, contents, habits.ranks + sampler)

    def _after_save(self, save):
        habits = self.habits
        self._remove(habits.home + "previous")
        for path, (contents, _) in habits.files(save, "last").items() if habits.copies else ():
            if contents.size:
                self._write(path, contents._replace(text=f"copy {save} in {path}", save=0))
        if habits.layout == "incremental" and habits.keeps and save > 1:
            self._remove(*sorted(habits.files(save - 1).keys() - habits.files(save).keys()))
        self._rotate(save, "after")
        if habits.has_best and save in (1, 2, 4):
            best = habits.weights("best", save)
            self._write("best" + habits.suffix, best, is_renamed=habits.renames == "file")
        self._swap_best(save, "after")
        if habits.rewrites:
            self._save(save)
        if save == habits.waits_after:
            self._call("wait", "")
        if save == habits.resumes_after:
            self._resume(save)

    def _swap_best(self, save, moment):
        habits = self.habits
        if moment == habits.swaps_best:
            old, new = (f"{habits.home}best_acc_epoch_{n}{habits.suffix}" for n in (save - 1, save))
            self._now_s += VALIDATION_S
            self._remove(old)
            self._write(new, habits.weights("best", save), is_renamed=habits.renames == "file")
