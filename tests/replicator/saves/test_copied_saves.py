"""A job saves to its local disk, copies that into the mount with real rsync or cp, and is killed inside a copy."""

import contextlib
import json
import os
import pickle
import shutil
import signal
import subprocess

import pytest

from tests.support.harness import Mount
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
SHARDS = {
    "dcp": [f"__{rank}_0.distcp" for rank in range(3)],
    "numbered": [f"model-0000{number}-of-00003.safetensors" for number in (1, 2, 3)],
    "indexed": [f"part_{letter}.safetensors" for letter in "abc"],
}
TOOLS = ["--delete", "--delete --inplace", "--delete-after", "cp"]
SIZE = 1_200_000


def shard(name, step):
    """Returns the bytes of a shard. Their step shows from the first page on."""
    data = f"{step} {name};".encode().ljust(50) * (SIZE // 50)
    header = json.dumps({"w": {"dtype": "U8", "shape": [SIZE], "data_offsets": [0, SIZE]}}).encode()
    return data if "distcp" in name else len(header).to_bytes(8, "little") + header + data


class Job:
    """Saves below *local*. *folder*: of a save, with "#" for its step."""

    def __init__(self, local, run, layout, tool, folder):
        self.local, self.run, self.tool, self.folder = local, run, tool, folder
        self.names = SHARDS[layout]

    def save(self, step):
        shutil.rmtree(self.local, ignore_errors=True)
        (folder := self.local / self.folder.replace("#", str(step))).mkdir(parents=True)
        for name in self.names:
            (folder / name).write_bytes(shard(name, step))
        if "distcp" in name:
            (folder / ".metadata").write_bytes(pickle.dumps([step, *self.names]))
        else:
            index = {"step": step, "weight_map": dict(zip("xyz", self.names, strict=True))}
            (folder / "model.safetensors.index.json").write_text(json.dumps(index))
        return folder

    def copy(self, step):
        self.save(step)
        # --checksum: two saves of one second have the same sizes and times
        tool = f"rsync -a --checksum {self.tool}" if self.tool != "cp" else self._cp()
        subprocess.check_call(f"{tool} {self.local}/. {self.run}", shell=True)

    def _cp(self):
        return f"rm -rf {self.run}/step_*; cp -a"

    def die_in_copy(self, step, at):
        """Kills the copy in the shard number *at*; that of cp just before it."""
        source, name = self.save(step), self.names[at]
        target = self.run / source.name
        if self.tool == "cp":
            (self.local / source.name / name).unlink()
            # each command that has written or deleted ends well
            script = f"sh -c '{self._cp()} {self.local}/. {self.run}; true'; kill -9 $$"
            assert subprocess.call(script, shell=True) == -signal.SIGKILL
            return

        def has_begun():
            with contextlib.suppress(FileNotFoundError):
                paths = (path for path in target.iterdir() if name in path.name)
                return any(path.read_bytes()[:999] == shard(name, step)[:999] for path in paths)

        words = f"rsync -a --checksum --bwlimit=500 {self.tool} {self.local}/. {self.run}".split()
        with subprocess.Popen(words, start_new_session=True) as copy:
            wait_until(has_begun, f"the copy of {name}")
            os.killpg(copy.pid, signal.SIGKILL)

    def is_below(self, top, step):
        """Returns whether a directory has the bytes of all shards of a step, under any names."""
        while True:  # again if a file vanishes meanwhile
            with contextlib.suppress(FileNotFoundError):
                found = {path.read_bytes() for path in top.rglob("*") if path.is_file()}
                return all(shard(name, step) in found for name in self.names)

    def await_replaced(self, store, old, new):
        """The kept copy of the old step is deleted soon after `ckptfs wait` has returned."""
        assert self.is_below(store, new)
        wait_until(lambda: not self.is_below(store, old), f"the deletion of step {old}")


CASES = [
    (layout, tool, folder, 1)
    for layout in SHARDS
    for tool in TOOLS
    for folder in ("step_#", "last")
]
CASES += [
    (layout, "--delete --inplace", folder, 2) for layout in SHARDS for folder in ("step_#", "last")
]


@pytest.mark.parametrize(
    ("layout", "tool", "folder", "at"), mostly_long(CASES, ("dcp", "--delete", "step_#", 1))
)
def test_the_store_keeps_the_save_before_a_partial_copy(tmp_path, layout, tool, folder, at):
    def status():
        return json.loads(mount.cli("status", str(job.run), "--json", check=False).stdout)["run"]

    (store := tmp_path / "store").mkdir()
    with contextlib.closing(Mount.start(extra_args=("--durable", str(store)))) as mount:
        job = Job(tmp_path / "local", mount.path / "run", layout, tool, folder)
        for step in (1, 2, 3):
            job.copy(step)
            mount.cli("wait", str(job.run))
        job.await_replaced(store, 2, 3)

        job.die_in_copy(4, at)
        mount.cli("wait", str(job.run))  # the partial copy goes as far as it ever will
        text = mount.cli("status", str(job.run), check=False).stdout
        is_whole = job.is_below(
            job.run, 3
        )  # a recovery has undone the copy, or it has deleted nothing
        assert is_whole or ": safe" not in text, text
        assert job.is_below(store, 3)
        assert status()["in_store"] is not None and "step_4" not in status()["in_store"]["path"]
        assert is_whole or "an earlier save is kept" in text, text

        job.copy(5)
        mount.cli("wait", str(job.run))
        job.await_replaced(store, 3, 5)
