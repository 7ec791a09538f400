"""Turns a seed into the calls of a job, and the moment of its failure."""

import posixpath
import random

from tests.cluster.generated.habits import SAVES, JobHabits
from tests.cluster.generated.trees import EMPTY, LOG, SWEEP, Contents, JobCall, after, below

CALL_S = 0.004
VALIDATION_S, AFTER_FINAL_S, EXPORT_S, RESTART_S = 2, 10, 20, 10


class JobScript:
    """*pause_s*: between saves. The job fails at *fails_at_s*, in half of all seeds inside a save."""

    def __init__(self, seed, pause_s=90.0, has_commit=False, **chosen):
        self.seed, self.pause_s = seed, pause_s
        self._rng = rng = random.Random(f"job {seed}")
        self.habits = habits = JobHabits(rng, has_commit=has_commit, **chosen)
        self.processes = habits.ranks + habits.samplers + habits.old_ranks + bool(habits.old_ranks)
        self.born_s = {}  # by process, if it starts later than the script
        self.save_bytes = sum(contents.size for contents, _ in habits.files(1).values())
        self.save_bytes += habits.end_bytes
        self.calls, self._tree, self._now_s = [], {}, 0.0
        self._begins_s, self._ends_s, self._phases = {}, {}, {}
        self._write_s = pause_s * rng.uniform(0.01, 0.03)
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

    def _save(self, save):
        habits = self.habits
        label = habits.label(save) + habits.temporary * (habits.renames == "directory")
        files = {
            path: one for path, one in habits.files(save, label).items() if one[0].save == save
        }
        is_renamed = habits.renames == "file"

        def write_files_of(rank):
            for path, (contents, owner) in files.items():
                if owner == rank:
                    self._now_s += habits.gap * self.pause_s * bool(contents.size)
                    self._write(path, contents, rank or 0, is_renamed=is_renamed)

        for path in files:
            self._make_parents(path)
        if habits.state == "first":
            write_files_of(None)
        began_s = self._now_s
        is_late = habits.late_s and save > 1 and self._rng.random() < 0.7
        for rank in range(habits.ranks_of(save) - bool(is_late)):
            self._now_s = began_s + rank * CALL_S / 4
            write_files_of(rank)
        self._now_s = max(call.at_s for call in self.calls)  # a barrier
        self._phases[len(self._phases) + 1] = began_s, self._now_s
        if habits.state == "last":
            write_files_of(None)
        self._publish(save, label)
        if is_late:
            self._now_s += habits.late_s
            write_files_of(habits.ranks - 1)

    def _publish(self, save, label):
        habits, home = self.habits, self.habits.home
        if habits.end == "marker":
            fields = {"complete": True, "time": 1.7e9 + save}
            contents = habits.json_of(fields) if "." in habits.marker else EMPTY
            self._write(habits.marker_of(label), contents, is_renamed=habits.renames == "file")
        if habits.layout == "swap" and save > 1:
            self._call("rename", home + "current", home + "previous")
        if habits.renames == "directory":
            self._call("rename", home + label, home + habits.label(save))
        if habits.end == "pointer":
            is_renamed = habits.pointing != "rewrite"
            self._write(home + habits.pointer, habits.pointer_to(save), is_renamed=is_renamed)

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

    def _rotate(self, save, moment):
        habits, old = self.habits, save - self.habits.keeps
        if (
            0 < old < save
            and moment == habits.rotates
            and habits.layout in ("directories", "files")
        ):
            label = habits.label(old)
            self._remove(habits.marker_of(label), habits.home + label, *habits.files(old))

    def _call(self, kind, path, argument=None, process=0):
        self._now_s += CALL_S
        self.calls.append(JobCall(self._now_s, kind, path, argument, process))
        self._tree = after(self._tree, self.calls[-1])

    def _make_parents(self, path):
        if (parent := posixpath.dirname(path)) and parent + "/" not in self._tree:
            self._make_parents(parent)
            self._call("mkdir", parent)

    def _write(self, path, contents, process=0, *, is_renamed=False):
        self._make_parents(path)
        name = path + self.habits.temporary * is_renamed
        if contents.form == "link":
            self._call("symlink", name, contents)
        else:
            self._call("open", name, contents, process)
            share = contents.size / self.habits.size
            self._now_s += self._write_s * share * self._rng.uniform(0.8, 1.2)
            self._call("close", name, contents, process)
        if is_renamed:
            self._call("rename", name, path, process)

    def _remove(self, *tops):
        for top in tops:
            for path in sorted(below(self._tree, top), reverse=True):
                self._call("rmdir" if path.endswith("/") else "unlink", path.rstrip("/"))
