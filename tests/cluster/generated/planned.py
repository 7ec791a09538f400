"""Kills a generated job at any call, and plans its recovery with the pure rules alone. Every old version can return.

That is a hundred times faster than the virtual clock, but has no keeper and no lessons about names.
A file that is open on a lost node is torn here. In a cluster, its old version may show instead.
"""

import functools
import signal
import stat
from collections import defaultdict

from fs.checkpoints.names import recognise
from fs.checkpoints.records import SavedFile, WholeSave, replace
from fs.writers.declared import Commit, ends_a_save
from fs.writers.writes import NODE_LOST, FileRead, Kind, Write, Writer, role_in_job
from replicator.saves.recovery_rules.comparison import Facts, Precedent
from replicator.saves.recovery_rules.jobs import job_of, with_saves
from replicator.saves.recovery_rules.last_save import decide
from replicator.saves.recovery_rules.partners import with_partners
from replicator.saves.recovery_rules.undo import Kept, Scene, UndoRefusal, plan_undo
from tests.cluster.generated.trees import DIRECTORY, TORN, UNREADABLE, below

group_of = functools.cache(recognise)


def to_ns(at_s):
    return int((1000 + at_s) * 1e9)


class RecordedJob:
    """The files and the record of writers after the first *done* calls of a script, and *other* calls."""

    def __init__(self, script, done, other=()):
        self._script = script
        self._now, self._contents, self._closed, self._writes = {}, {}, [], {}
        self._last_of = {}  # by inode: the number of the call that has opened it
        self._reads, self._killed_s = defaultdict(dict), {}  # by process
        self._kept = []  # the save of an earlier job
        self._lost = set()  # the ids of versions without a copy
        calls = sorted([*script.calls[:done], *other], key=lambda call: call.at_s)
        for number, call in enumerate(calls, 1):
            if call.kind == "load":
                read = FileRead(call.path, self._now[call.path].mtime_ns, to_ns(call.at_s))
                self._reads[call.process].setdefault(role_in_job(call.path), read)
            elif call.kind == "kill":
                self._killed_s[call.process] = call.at_s
                self._kept = [Kept(self._checkpoint(script.habits.resumes_after))]
            elif call.kind not in ("log", "wait", "exit"):
                self._make(number, call)

    def _put(self, key, ino, at_ns, contents, size=0):
        mode = stat.S_IFDIR if contents == DIRECTORY else stat.S_IFREG
        self._now[key] = file = SavedFile(key, ino, at_ns, size, at_ns, mode | 0o755, 0, 0)
        self._contents[file.id] = contents
        self._closed += [file] * (contents != TORN)

    def _make(self, number, call):
        now, at_ns, contents = self._now, to_ns(call.at_s), call.argument
        slash = "/" * (call.kind == "mkdir" or call.path + "/" in now)
        key = (call.argument if call.kind == "rename" else call.path) + slash
        old = now.get(key)
        ino, replaced_ns = (old.ino, old.mtime_ns) if old else (number, None)
        write = Write((0, call.process), Kind.FILE, key, at_ns, at_ns, ino, 0, replaced_ns)
        match call.kind:
            case "open":
                self._put(key, ino, at_ns, TORN, size := (contents.size or len(contents.text)) // 2)
                write, self._last_of[ino] = replace(write, size=size, is_open=True), number
            case "close":
                self._put(key, ino, at_ns, contents, size := contents.size or len(contents.text))
                number = self._last_of[ino]
                write = replace(self._writes[number], size=size, ended_ns=at_ns, is_open=False)
            case "symlink":
                self._put(key, ino, at_ns, contents, len(contents.text))
                write = replace(write, kind=Kind.LINK)
            case "mkdir":
                self._put(key, ino, at_ns, DIRECTORY)
                write = replace(write, kind=Kind.DIRECTORY, ino=0)
            case "rename":
                for path in below(now, call.path):
                    new = call.argument + path.removeprefix(call.path)
                    now[new] = replace(now.pop(path), key=new)
                    self._closed.append(now[new])
                write = replace(write, kind=Kind.MOVE, ino=now[key].ino, source=call.path + slash)
            case _:
                write = replace(write, kind=Kind.DELETE, size=now.pop(key).size)
        self._writes[number] = write

    def _checkpoint(self, save):
        habits, now = self._script.habits, self._now
        keys = [*habits.files(save), habits.marker_of(label := habits.label(save))]
        files = tuple(now[key] for key in keys if key in now)
        pointers = tuple(filter(None, [now.get(habits.home + habits.pointer)]))
        return WholeSave(label, max(file.mtime_ns for file in files), files, pointers)

    def _loaded(self):
        """Returns the save from which the job has resumed, as its keeper would know it."""
        habits = self._script.habits
        if not (save := habits.resumes_after):
            return None
        sizes = {path: one.size or len(one.text) for path, (one, _) in habits.files(save).items()}
        ends = {
            "marker": habits.marker_of(habits.label(save)),
            "pointer": habits.home + habits.pointer,
        }
        last = ends.get(habits.end, "")
        sizes |= {last: 10} if last else {}
        return Precedent(sizes, deletes_first=habits.rotates == "before" and save > 1, last=last)

    def writes_of(self, rank):
        return tuple(one for one in self._writes.values() if one.writer == (0, rank))

    def _writer(self, rank, killed_s):
        born_s, ended_s = self._script.born_s.get(rank, 0), self._killed_s.get(rank, killed_s)
        life = to_ns(born_s), None, to_ns(ended_s), signal.SIGKILL
        reads = tuple(self._reads[rank].values())
        loaded, own = tuple(read.key for read in reads), self.writes_of(rank)
        return Writer((0, rank), rank + 1, "python", *life, loaded, own, reads=reads)

    def _is_lost(self, file):
        return file.id in self._lost

    def decision(self, killed_s, first=0):
        """Decides about the job of the process *first*."""
        ranks = (
            rank
            for rank in range(self._script.processes)
            if self._script.born_s.get(rank, 0) <= killed_s
        )
        writers = {(0, rank): self._writer(rank, killed_s) for rank in ranks}
        commit = self._script.habits.rule().get("commit", "")
        job = job_of(writers[0, first], writers, group_of, commit)
        if commit and self._kept:  # the keeper also finds the commit of the job before
            files = self._kept[0].files()
            found = [
                Commit(one.key, one.mtime_ns, one.size)
                for one in files
                if ends_a_save(commit, one.key)
            ]
            job = with_saves(job, group_of, commit, found)
        lost = {
            write
            for save in job.saves
            for write in save.files.values()
            if (file := self._now.get(write.key)) and self._is_lost(file) and write.has_made(file)
        }
        decision = decide(
            job, Facts(lost=lost, group_of=group_of, commit=commit, loaded=self._loaded())
        )
        if not decision.writes:
            return decision
        return with_partners(decision, list(writers.values()), group_of, to_ns(killed_s))

    def recovered(self, decision):
        """Executes a recovery. Returns the contents by path (None: it changes nothing), and the save that it names."""
        now = self._now
        scene = Scene(
            now,
            {
                key: [now[path] for path in below(now, key[:-1]) if not path.endswith("/")]
                for key in now
                if key.endswith("/")
            },
            own=self._kept,
            others=[],
            unrecorded=[],
            is_lost=self._is_lost,
            last_write=lambda file: self._writes.get(self._last_of.get(file.ino)),
            group_of=group_of,
            unproven=[file for file in self._closed if not self._is_lost(file)],
        )
        if not decision.writes or isinstance(plan := plan_undo(decision, scene), UndoRefusal):
            return None, ""
        for entry in plan.aside:
            for path in below(now, entry.key.rstrip("/")):
                del now[path]
        now |= {file.key: file for file, _ in plan.restored}
        return self._tree(), plan.path

    def _tree(self):
        now = self._now
        above = {key[: at + 1] for key in now for at, letter in enumerate(key) if letter == "/"}
        tree = {
            key: UNREADABLE if self._is_lost(file) else self._contents[file.id]
            for key, file in now.items()
        }
        return tree | dict.fromkeys(above, DIRECTORY)


class RecordedWorkload(RecordedJob):
    """A workload at its failure. *lost_paths*: the names of the closed files without a copy."""

    def __init__(self, script):
        super().__init__(script, script.stop)
        calls = script.calls[: script.stop]
        self._exited_s = {call.process: call.at_s for call in calls if call.kind == "exit"}
        recent = {to_ns(call.at_s) for call in script.last_closes(script.copy_s)}
        self._lost = {file.id for file in self._closed if file.mtime_ns in recent}
        self.lost_paths = {key for key, file in self._now.items() if self._is_lost(file)}

    def _writer(self, rank, killed_s):
        writer = super()._writer(rank, self._exited_s.get(rank, killed_s))
        status = NODE_LOST if self._script.is_on_lost_node(rank) else writer.status
        status = 0 if rank in self._exited_s else status
        return replace(writer, status=status, launchers=self._script.launchers)

    def after_recoveries(self):
        """Recovers the job of each dead process, the last active one first. Returns the contents by path."""
        killed_s, seen = self._script.fails_at_s, set(self._exited_s)
        writers = [self._writer(rank, killed_s) for rank in range(self._script.processes)]
        for writer in sorted(writers, key=lambda one: -one.active_ns):
            if writer.writes and writer.id[1] not in seen:
                decision = self.decision(killed_s, writer.id[1])
                if self.recovered(decision)[0] is not None:
                    seen.update(one.id[1] for one in decision.job.writers)
        return self._tree()
