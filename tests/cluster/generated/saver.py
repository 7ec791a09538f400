"""Turns the habits of a job into the calls that write and rotate its saves."""

import posixpath

from tests.cluster.generated.trees import EMPTY, JobCall, after, below

CALL_S = 0.004


class Saver:
    """Collects *calls* on a clock of its own. *pause_s*: between saves."""

    def __init__(self, habits, rng, pause_s):
        self.habits, self._rng, self.pause_s = habits, rng, pause_s
        self.calls, self._tree, self._now_s, self._phases = [], {}, 0.0, {}
        self._write_s = pause_s * rng.uniform(0.01, 0.03)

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
