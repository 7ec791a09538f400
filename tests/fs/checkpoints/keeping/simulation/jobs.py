"""Simulated training jobs. Their resume code is the oracle, and knows nothing of the keeper."""

from typing import NamedTuple

import trio

from fs.policy.keeping.book import Signal, directory_of
from tests.fs.checkpoints.keeping.simulation.world import Contents

CHECKPOINT_BYTES = 120 << 20
RANKS = 3
PICKLE = b"\x80\x04\x95"
SHARDS, SEVERAL, UNKNOWN = "step_{n}/rank_{r}.pt", "model.pt optim_{r}.pt", "snap{n}/part{r}"


class Layout(NamedTuple):
    """*names*: with step {n} and rank {r}. *last*: a small file that ends a save. *roots*: one for each job."""

    names: str
    resume: str = "highest"
    keep: int = 1
    how: str = ""
    roots: tuple = ("run/",)
    last: str = ""


LAYOUTS = {
    "keep 1": Layout(SHARDS),
    "keep 2, pointer": Layout(SHARDS, "pointer", 2),
    "keep all": Layout(SHARDS, keep=999),
    "one file": Layout("step_{n}.pt", keep=2),
    "DCP": Layout("step_{n}/__{r}_0.distcp", keep=2, last="step_{n}/.metadata"),
    "DCP, one name": Layout("last/__{r}_0.distcp", "fixed", last="last/.metadata"),
    "delete first": Layout(SHARDS, how="delete_first late"),
    "tmp file": Layout("last.ckpt", "fixed", how="tmp_file"),
    "tmp directory": Layout(SHARDS, how="tmp_dir"),
    "tmp directory, one name": Layout("last/rank_{r}.pt", "fixed", how="tmp_dir"),
    "in place": Layout("last.ckpt", "fixed"),
    "several in place": Layout(SEVERAL, "fixed"),
    "straggler": Layout("step_{n}-rank{r}.pt", how="late"),
    "best + last": Layout("last.ckpt", "fixed", how="best"),
    "unknown names": Layout(UNKNOWN),
    "false series": Layout("checkpoint_{r}.pt", "fixed"),
    "nested": Layout("checkpoint-{n}/model.pt checkpoint-{n}/global_step{n}/rank_{r}.pt"),
    "rank directories": Layout("rank_{r}/step_{n}.pt"),
    "pointer above": Layout("model/step_{n}/{r}.pt optim/step_{n}/{r}.pt", "pointer"),
    "sft_epoch3": Layout(SHARDS, roots=("exp/sft_epoch3/", "exp/sft_epoch5/")),
    "siblings": Layout(SHARDS, roots=("job1/", "job2/")),
    "siblings in one run": Layout(SHARDS, roots=("exp/job1/", "exp/job2/")),
    "open log": Layout(SEVERAL, "fixed", how="log"),
    "status file": Layout(SEVERAL, "fixed", how="status"),
    "overlap": Layout(SHARDS, how="overlap"),
    "overlap, pointer": Layout(SHARDS, "pointer", 2, "overlap"),
    "straggler, unknown names": Layout(UNKNOWN, how="late"),
    "straggler, in place": Layout("optim_{r}.pt", "fixed", how="late"),
    "overlap, unknown names": Layout(UNKNOWN, how="overlap"),
    "in place, siblings in one run": Layout(SEVERAL, "fixed", roots=("exp/a/", "exp/b/")),
}


class Pace(NamedTuple):
    """Writing a file takes one or two ticks. A late rank waits for 24.

    *review_s*: between the keeper's reviews of an unchanged series. It is longer for slow jobs, to save time.
    """

    tick_s: float
    pause_ticks: float
    review_s: float


PACES = {"usual": Pace(5, 13.5, 10), "frequent": Pace(0.25, 13.5, 0.5), "rare": Pace(5, 180, 45)}


class Job:
    """Saves below *root*, with a rank in each of *arenas*. *finished*: the step of each whole save, by serial."""

    def __init__(self, world, cluster, layout, pace, root, rng):
        self.layout, self.root, self.is_running = layout, root, False
        self.arenas = [cluster.join() for _ in range(RANKS)]
        self.finished, self.began, self.ended = {}, Signal(), Signal()
        self.stalled_s = 0  # adding to it delays all that is planned
        self.save_s = 0  # the length of the newest save
        self._world, self._cluster, self._pace, self._rng = world, cluster, pace, rng
        self._how, self._steps = layout.how.split(), {}
        self._serial = self._life = 0
        self._format = rng.choice([PICKLE, b""])  # no check finds the end of the second

    def data_files(self, step):
        """Returns the rank that writes each file."""
        names, ranks = self.layout.names.split(), range(RANKS)[::-1]
        return {self.root + name.format(n=step, r=r): r for name in names for r in ranks}

    def files(self, step):
        last = [self.root + self.layout.last.format(n=step)] if self.layout.last else []
        return [*self.data_files(step), *last]

    def entries(self, step):
        """Returns the outermost files and directories that only this step has."""
        entries = set()
        for key in self.files(step):
            entry = key
            while not any(each.startswith(directory_of(entry)) for each in self.files(step + 1)):
                entry = directory_of(entry)
            entries.add(entry)
        return sorted(entries)

    # the oracle; a view has the contents of each key, or None if it cannot be read

    def steps_in(self, view):
        own = (key.removeprefix(self.root) for key in view if key.startswith(self.root))
        return {self._steps[name] for name in own if name in self._steps}

    def load(self, view, step):
        """Returns the serials of the saves that the files of a step come from; none if loading fails."""
        serials = {each.serial if each else 0 for each in map(view.get, self.files(step))}
        return set() if 0 in serials else serials

    def resume(self, view):
        if self.layout.resume != "pointer":
            return self.load(view, max(self.steps_in(view), default=0))
        pointer = view.get(self.root + "latest")
        return self.load(view, int(pointer.start.removeprefix(b"step_"))) if pointer else set()

    def whole_saves(self, view):
        """Returns the step of each save that loads, by serial."""
        loaded = {step: self.load(view, step) for step in self.steps_in(view)}
        return {
            min(serials): view[self.files(step)[0]].step
            for step, serials in loaded.items()
            if len(serials) == 1
        }

    # saving

    def _after(self, ticks, function, *args):
        def call(life, stalled_s):
            if stalled_s < self.stalled_s:
                self._world.clock.after(self.stalled_s - stalled_s, call, life, self.stalled_s)
            elif life == self._life:
                function(*args)

        self._world.clock.after(ticks * self._pace.tick_s, call, self._life, self.stalled_s)

    def _pause(self):
        return self._pace.pause_ticks * self._rng.uniform(0.8, 1.2)

    def start(self, step):
        self._world.trace("start", self.root, step)
        self.is_running = True
        self._after(self._pause(), self._save, step + 1)
        if "log" in self._how:
            self._cluster.open(self.root + "train.log", self.arenas[0])
        if "status" in self._how:
            self._write_status()

    def _write_status(self):
        self._cluster.close(self.root + "status.json", 2, Contents(self.arenas[0], start=b"{}"))
        self._after(self._pause() / 4, self._write_status)

    def point_to(self, step):
        text = f"step_{step}".encode()
        self._cluster.close(self.root + "latest", len(text), Contents(self.arenas[0], start=text))

    def _save(self, step):
        how, world = self._how, self._world
        self._serial += 1
        for key in (*self.files(step), *self.entries(step)):
            self._steps[key.removeprefix(self.root)] = step
        if "delete_first" in how:
            self._rotate(step)
        end, first = self._write_data(step) + 1, self.files(step)[0]
        if "tmp_dir" in how:
            self._after(end - 0.5, world.remove, directory_of(first))
            self._after(end, world.rename, self.root + "tmp/", directory_of(first))
        if "tmp_file" in how:
            self._after(end, world.rename, first + ".tmp", first)
        if self.layout.last:
            contents = Contents(self.arenas[0], self._serial, step, PICKLE)
            self._after(end, self._cluster.close, self.files(step)[-1], 2000, contents)
        if self.layout.resume == "pointer":
            self._after(end, self.point_to, step)
        self._after(end, self.finished.update, {self._serial: step})
        self._after(end + self._rng.choice([0.001, 1]), self._rotate, step)
        self._after(end + 2, self.ended.send)
        self._after(self._pause() + (0 if "overlap" in how else end), self._save, step + 1)
        self.save_s = (end + 2) * self._pace.tick_s
        self.began.send()

    def _write_data(self, step):
        """Plans the writes of all ranks, and returns their length in ticks."""
        how, rng, files, ends = self._how, self._rng, self.data_files(step), [0] * RANKS
        size = CHECKPOINT_BYTES // len(files)
        if "late" in how and step > 2 and rng.random() < 1 / 3:
            ends[-1] = 24
        if "best" in how and rng.random() < 1 / 2:
            files = {self.root + "best.ckpt": 0} | files
        for key, rank in files.items():
            name = key + ".tmp" if "tmp_file" in how else key
            name = f"{self.root}tmp/{key.rpartition('/')[2]}" if "tmp_dir" in how else name
            begin = ends[rank] + rng.uniform(0, 3)
            ends[rank] = begin + (rng.uniform(18, 24) if "overlap" in how else rng.uniform(1, 2))
            contents = Contents(self.arenas[rank], self._serial, step, self._format)
            self._after(begin, self._cluster.open, name, self.arenas[rank])
            self._after(ends[rank], self._cluster.close, name, size, contents)
        return max(ends)

    def _rotate(self, step):
        for old in (
            sorted(self.steps_in(self._world.files)) if self.layout.resume != "fixed" else ()
        ):
            if old <= step - self.layout.keep:
                for position, key in enumerate((*self.files(old), *self.entries(old))):
                    self._after(0.1 if position else 0, self._world.remove, key)

    def kill(self):
        """On nodes that survive, the kernel closes the half-written files."""
        self._world.trace("kill", self.root)
        self._life, self.is_running = self._life + 1, False
        for key, writer in list(self._cluster.open_files.items()):
            if writer.arena not in self.arenas:
                continue
            if self._cluster.nodes[writer.arena].is_reachable:
                size = int(self._rng.uniform(0, 0.95) * CHECKPOINT_BYTES / len(self.data_files(0)))
                size = 100 if key.endswith(".log") else size
                self._cluster.close(key, size, Contents(writer.arena, start=self._format))
            else:
                del self._cluster.open_files[key]

    async def until_saved(self, count):
        for _ in range(count):
            await self.ended.next.wait()

    async def until_inside_save(self):
        await self.began.next.wait()
        await trio.sleep(self._rng.uniform(0, self.save_s))

    async def until_any_moment(self):
        """Two of three moments are inside a save."""
        if self._rng.random() < 2 / 3:
            await self.until_inside_save()
        else:
            await trio.sleep(self._rng.uniform(0, self._pace.pause_ticks * self._pace.tick_s))
