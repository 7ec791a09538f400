"""A job loses its node, and the user works in the directory. A new mount undoes a torn save, and nothing else."""

import contextlib
import itertools
import subprocess

import pytest
import trio

from fs.storage.directory.store import DirectoryStore
from tests.support.nodes.discovery_node import DiscoveryNode
from tests.support.nodes.durable_node import run

NAMES = "model.pt", "optim.pt"
SAVE = "save() { for f; do mkdir -p $(dirname $f); head -c 100000 /dev/urandom > $f; done; }\n"
# $new is the newest save in the store, whether it is torn or not
NUMBERED = [
    "save step_9/model.pt",
    "save $new/model.pt",
    "rm -rf step_4; rm step_3/optim.pt",
    "rm -rf step_[34]; rm step_2/optim.pt",
    "rm -rf step_4; mkdir step_9; cp -a step_3/model.pt step_9",
    "echo note > $new/README",
]
FIXED = [
    "save model.pt",
    "save model.pt optim.pt",
    "cp -a ../../first .; mv first model.pt",
    "rm *",
    "rm model.pt",
]
HARMLESS = ["true", "echo more >> slurm-7.out; echo lr=2 > config.yaml"]


def files_in(top):
    return {
        str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()
    }


def mounted(base, name, story):
    async def running():
        async with node.running():
            while not node.schedule.book.has_followed:  # noqa: ASYNC110 (no event for it)
                await trio.sleep(0.01)
            await story(node)

    with contextlib.closing(
        DiscoveryNode(base / name, DirectoryStore(str(base / "store")))
    ) as node:
        run(running)


def play(base, edit, *, is_fixed, is_torn):
    """Returns the files of the run before and after the new mount."""
    (top := base / "store/run").mkdir(parents=True)

    async def job(node):
        for step in range(1, 4 + is_torn):
            folder = "run" if is_fixed else f"run/step_{step}"
            node.schedule.has_memory_pressure = step == 4  # only a forced cut has half a save
            if not is_fixed:
                await node.mkdir(folder)
            for name in NAMES:
                is_cut_off = (step, name) == (4, "optim.pt")
                data = b"" if is_cut_off else bytes([step]) * 100_000
                await node.write(f"{folder}/{name}", data)
            if step < 3:
                await node.drained()
            stored = base / "store" / folder / name
            while not (stored.exists() and stored.read_bytes() == data):
                await node.settled()
            await node.publisher.wait_until(lambda: node.schedule.book.is_settled(""))
            if step == 1:
                await trio.run_process(["cp", "-a", stored, base / "first"])

    async def reader(node):
        await node.everything()
        await node.drained()

    mounted(base, "lost", job)
    subprocess.run(["sh", "-ec", f"{SAVE}new=step_{3 + is_torn}; {edit}"], cwd=top, check=True)
    before = files_in(top)
    mounted(base, "new", reader)
    return before, files_in(top)


@pytest.mark.parametrize(
    ("edit", "is_torn"),
    [
        pytest.param(edit, is_torn, marks=() if is_torn and number % 2 == 0 else pytest.mark.long)
        for number, edit in enumerate(NUMBERED + FIXED)
        for is_torn in (False, True)
    ],
)
def test_new_mount_leaves_later_work(tmp_path, edit, is_torn):
    before, after = play(tmp_path, edit, is_fixed=edit in FIXED, is_torn=is_torn)
    assert sorted(after) == sorted(before)
    assert [name for name in before if before[name] != after[name]] == []


@pytest.mark.parametrize(("edit", "is_fixed"), list(itertools.product(HARMLESS, [False, True])))
def test_torn_save_is_undone_beside_other_work(tmp_path, edit, is_fixed):
    before, after = play(tmp_path, edit, is_fixed=is_fixed, is_torn=True)
    assert [
        max(data[0] for name, data in files.items() if data and name.endswith(".pt"))
        for files in (before, after)
    ] == [4, 3]
    assert before.keys() - after.keys() <= {"step_4/model.pt", "step_4/optim.pt"}
