"""How a generated job names, writes and loads its saves."""

import itertools
import json
import posixpath
import random

from tests.cluster.generated.trees import Contents

SAVES = 7
ERROR, MIXTURE = "error", "mixture"
LAYOUTS = {"directories": 4, "files": 2, "fixed": 3, "swap": 1, "slots": 1, "incremental": 1}
# Why a run has no pause: other jobs always write weights in it, or its files must leave the RAM at once.
FORCES = "sweep", "ram"
# Numbered best files, a second write of each save, a smaller last save, and a rank that follows the marker.
# Then a resume with other ranks and sizes beside a reader, and an export before each save with a copy after it.
# Last, a lock or a flag around each save.
SPECIAL = "best", "rewritten", "final", "late", "resized", "copied", "locked"
LOCKS = "empty", "pid", "open", "flock", "directory", "link"
DELTAS = 3  # saves from one base of an incremental job to the next
INDEXES = ".metadata", "model.safetensors.index.json"


def large_names(seed):
    """Returns habits with which half of the jobs have a marker or a pointer above 64 KiB, such as the index of DCP."""
    choice = random.Random(f"large names {seed}").choice
    size = choice((70_000, 70_000, 70_000, 1_100_000, 1_100_000, 8_400_000))
    index = {"end": "marker", "marker": choice(INDEXES), "end_bytes": size}
    pointer = {"end": "pointer", "pointer": "resume.json", "end_bytes": size}
    return choice(({}, {}, {}, {}, index, index, index | {"layout": "fixed"}, pointer))


def special_habits(kind, seed):
    """Returns the habits of one of the SPECIAL kinds."""
    choice = random.Random(f"{kind} {seed}").choice
    layout = choice(("directories", "directories", "files", "fixed"))
    habits = {"layout": layout, "waits_after": 0, "persist": "always"}
    if kind == "locked":
        return habits | {
            "layout": choice([name for name, count in LAYOUTS.items() for _ in range(count)]),
            "samplers": 0,
            "upload": choice((0.02, 0.02, 0.5, 1.5)),
            "lock": choice(LOCKS),
            "lock_name": choice((".lock", "train.lock", "BUSY", "save_state", "owner.json", "w{}")),
            "is_lock_inside": choice((False, False, True)),
            "lock_s": (choice((0, 0, 1, 5)), choice((0, 0, 0.5, 2, 20))),
        }
    if kind == "best":
        return habits | {"has_best": False, "swaps_best": choice(("before", "after"))}
    if kind == "final":
        return habits | {"finale": "smaller", "gap": choice((0, 0.02))}
    habits["renames"] = choice(("", "", "file"))
    if kind == "rewritten":
        return habits | {"has_best": False, "swaps_best": "after", "rewrites": True}
    declared = {"end": "pointer", "pointer": "latest", "pattern": "step_{}"}
    if kind == "copied":
        return (
            habits
            | declared
            | {
                "layout": "directories",
                "has_commit": False,
                "exports": choice((False, True)),
                "copies": True,
            }
        )
    if kind == "resized":
        old, new = random.Random(f"ranks {seed}").sample((1, 2, 3, 4), 2)
        habits |= {
            "layout": choice(("directories", "files")),
            "samplers": 0,
            "resumes_after": choice((2, 3, 5)),
        }
        habits |= {"old_ranks": old, "ranks": new, "growth": choice((0.5, 0.9, 1, old / new))}
        return habits | choice(({"has_commit": True}, declared, declared, {}))
    if layout == "fixed" or choice((False, True)):
        declared = {"has_commit": True}
    return habits | declared | {"ranks": choice((2, 3)), "late_s": choice((0.1, 2, 20))}


class JobHabits:
    """Drawn from *rng*, unless *chosen*. *has_commit*: each save ends with a file, and a rule declares it."""

    def __init__(self, rng, *, has_commit, **chosen):
        def pick(*options):
            return rng.choice(options)

        def word(known, unknown):
            return rng.choice(known.split() + 3 * unknown.split() * self.has_unknown_names)

        self.has_commit = has_commit
        self.has_unknown_names = rng.random() < 0.4
        (self.layout,) = rng.choices(list(LAYOUTS), list(LAYOUTS.values()))
        self.pattern = word("step_{} checkpoint-{} epoch_{}", "snap{} {} v{} update_{}")
        self.stride = pick(1, 100, 500)
        self.home = pick("", "", "checkpoints/")
        self.suffix = word(".pt .pth .ckpt .safetensors", ".msgpack .eqx .params .pkl")
        nested = word("actor/model,critic/model", "gen/net,disc/net")
        self.parts = pick("model", "model,optim", "model,optim", nested).split(",")
        self.ranks = pick(1, 1, 1, 2, 3)
        self.size = pick(140_000, 1_100_000, 1_100_000, 1_100_000)
        self.state = pick("", "first", "last", "last")
        self.renames = pick("", "", "file", "directory")
        self.temporary = word(".tmp", ".new .partial .writing")
        self.end = pick("", "marker", "pointer")
        self.marker = word("meta.json done", "_SUCCESS COMMITTED")
        self.pointer = word("latest", "CURRENT resume.json")
        self.pointing = pick("rewrite", "rename", "rename", "symlink")
        self.keeps = pick(0, 1, 2, 2)  # 0: all
        self.rotates = pick("after", "after", "before")
        self.has_best = pick(False, False, True)
        self.log = pick("", "append", "open")
        self.waits_after = pick(0, 0, 0, 0, 1, 2, 3)
        self.finale = pick("", "export", "export and delete")
        # both in pauses between saves; a gap comes before each file of weights
        self.gap = pick(0, 0, 0, 0.02, 0.02, 0.3)
        self.upload = pick(0.1, 0.5, 1.5)
        self.samplers = pick(0, 0, 0, 0, 0, 2)  # further processes, never quiet together
        self.persist = pick(*6 * ["always"], "latest", "every 2nd")
        self.force = None
        self.tag = ""  # tells its weights from those of another job with the same names
        self.end_bytes = 0  # the size of a marker or a pointer, if it is large
        self.swaps_best = ""  # before or after each save, for one with a new number
        self.rewrites = False
        self.late_s = 0  # in some saves, the last rank begins this long after the marker
        # After this save, another job with *ranks* resumes. Its files are larger by the factor *growth*.
        self.resumes_after, self.old_ranks, self.growth = 0, 0, 1
        self.exports = self.copies = False  # policy_N.pt before each save, and last/ after it
        # One of LOCKS, which the job holds from some seconds before each save until some seconds after it.
        self.lock, self.lock_name, self.is_lock_inside, self.lock_s = "", "", False, (0, 0)
        vars(self).update(chosen)
        self._remove_contradictions()

    def _remove_contradictions(self):
        if self.force == "sweep":
            self.samplers = 2
        if self.layout == "slots":
            self.end = "pointer"
        if self.layout in ("fixed", "swap") and self.end == "pointer":
            self.end = ""
        if self.has_commit:
            self.end = self.end or "marker"
        if self.layout == "incremental":
            self.end, self.pointer, self.pointing = "pointer", "manifest.json", "rename"
            self.state, self.persist = "", "always"  # each save needs its predecessors
        if self.layout == "swap":
            self.renames = "directory"
        elif self.renames and self.layout != "directories":
            self.renames = "file"
        self.is_lock_inside &= self.layout == "directories" and self.renames != "directory"
        self.is_lock_inside &= self.lock != "flock"
        if self.pointing == "symlink" and (self.pointer.endswith(".json") or self.has_commit):
            self.pointing = "rename"
        if self.samplers or self.persist != "always":
            self.waits_after = 0  # `wait` waits for open files, and fails for skipped ones
        if self.waits_after and self.log:
            self.log = "append"

    def rule(self):
        """Returns the settings of its rule; none by default."""
        rule = {} if self.persist == "always" else {"persist": self.persist}
        if self.has_commit:
            marker = "*." * (self.layout == "files") + self.marker
            rule["commit"] = marker if self.end == "marker" else self.pointer
        return rule and {"path": "**", **rule}

    @property
    def is_declared(self):
        """Whether `commit`, or a file that frameworks write, ends each save."""
        is_known = self.layout in ("directories", "files") and self.pointer == "latest"
        is_known &= not self.label(1).startswith(("snap", "v", "update", "1", "5"))
        return self.has_commit or (is_known and self.end == "pointer")

    def label(self, save):
        fixed = {"fixed": "", "swap": "current", "slots": "slot_" + "ab"[save % 2]}
        return fixed.get(self.layout, self.pattern.format(save * self.stride))

    def _path(self, label, stem, suffix):
        if self.layout in ("files", "incremental"):
            return f"{self.home}{stem}_{label}{suffix}"
        return self.home + posixpath.join(label, stem + suffix)

    def weights(self, stem, save):
        size = self.size * (2 if stem.startswith("optim") else 1)
        size = int(size * self.growth) if save > self.resumes_after else size
        return Contents(f"{stem} of save {save}{self.tag}", save, self.suffix, size)

    def ranks_of(self, save):
        return self.ranks if save > self.resumes_after else self.old_ranks

    def files(self, save, label=None):
        """Returns what the loader of a save reads: contents and rank by path. The state has no rank."""
        files, label = {}, label or self.label(save)
        for part, rank in itertools.product(self.parts, range(self.ranks_of(save))):
            stem = part + f"_rank{rank}" * (self.ranks > 1 or self.old_ranks > 1)
            if self.layout != "incremental":
                files[self._path(label, stem, self.suffix)] = self.weights(stem, save), rank
                continue
            for one in range(base := save - (save - 1) % DELTAS, save + 1):
                path = self._path(self.label(one), stem + "_delta" * (one > base), self.suffix)
                files[path] = self.weights(stem, one), rank
        if self.state:
            state = json.dumps({"step": save * self.stride, "lr": 0.001, "loss": 0.25, "seed": 47})
            files[self._path(label, "state", ".json")] = Contents(state, save), None
        return files

    def is_of_save(self, path, save):
        """Returns whether a path is a file or the directory of a save."""
        files = *self.files(save), *(self.files(save, "previous") if self.layout == "swap" else ())
        return any(f"{file}/".startswith(path + "/") for file in files)

    def lock_of(self, save):
        name = self.lock_name.format(4711 if self.lock == "flock" else 4711 + save)
        return self.home + posixpath.join(self.label(save) * self.is_lock_inside, name)

    def marker_of(self, label):
        if self.layout == "files":
            return f"{self.home}{label}.{self.marker}"
        return self.home + posixpath.join(label, self.marker)

    def pointer_to(self, save):
        names = [path.removeprefix(self.home) for path in self.files(save)]
        target = names[0] if self.layout == "files" else self.label(save)
        if self.layout == "incremental":
            return self.json_of({"step": save * self.stride, "files": names})
        if self.pointing == "symlink":
            return Contents(target, form="link")
        return self.json_of({"path": target}) if "." in self.pointer else Contents(target + "\n")

    def json_of(self, fields):
        return Contents(json.dumps(fields), form="json", size=self.end_bytes)

    def load(self, tree):
        """Returns the save from which the job resumes (0: it starts anew), ERROR or MIXTURE."""
        choices = [
            (save, self.label(save)) for save in range(SAVES + (self.finale == "smaller"), 0, -1)
        ]
        if self.layout == "swap":
            choices.append((1, "previous"))
        if (choice := next((one for one in choices if self._finds(tree, *one)), None)) is None:
            return ERROR if self.home + self.pointer in tree else 0
        saves = {getattr(tree.get(path), "save", 0) for path in self.files(*choice)}
        if 0 in saves:
            return ERROR
        return max(saves) if len(saves) == 1 or self.layout == "incremental" else MIXTURE

    def _finds(self, tree, save, label):
        if self.end == "pointer":
            return tree.get(self.home + self.pointer) == self.pointer_to(save)
        if self.end == "marker":
            return self.marker_of(label) in tree
        if self.layout in ("directories", "swap"):
            return f"{self.home}{label}/" in tree
        written_last = list(self.files(save))[-2 if self.state == "first" else -1]
        return written_last in tree
