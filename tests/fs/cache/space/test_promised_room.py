"""A passthrough writer cannot wait, so the room for which it was admitted must exist, and stay free."""

import contextlib
import os
import time
from types import SimpleNamespace

import pytest
import trio

from fs.cache.space import admission
from fs.posix import changes, snapshots
from fs.types import FH_INO_MASK, ROOT_INO
from tests.support.nodes.fetch_node import MIB, OP, FetchNode

ARENA_MIB, SAVE_MIB, COPY_MIB = 64, 12, 3


class Node(FetchNode):
    """Has the closed file `small`, and knows the size of saves. It cannot evict anything."""

    def __init__(self, directory):
        super().__init__(directory, size_bytes=ARENA_MIB * MIB)
        self.admission = self.cache.admission
        self.admission._owner = SimpleNamespace(
            has_passthrough=lambda: True, uses_passthrough=lambda ino: None
        )

    async def fill(self, free_mib):
        self.small = await self.add_durable("small", b"s" * COPY_MIB * MIB)
        self.dirty.add(self.small)
        sizes = {"step_0.pt": SAVE_MIB, "other": ARENA_MIB - COPY_MIB - SAVE_MIB - free_mib}
        for name, mib in sizes.items():
            self.dirty.add(await self.add_durable(name, b"x" * mib * MIB))

    async def gets_passthrough(self, name="step_1.pt"):
        fh, _ = await self.vfs.create(ROOT_INO, name.encode(), 0o644, os.O_WRONLY, OP)
        self.writer_fh = fh
        return self.admission.why_plain(fh & FH_INO_MASK) is None

    # Each of these returns whether it has copied `small`.

    async def copy_for_upload(self):
        """The kernel's release of a closed file can be late, and then the file still has a writer."""
        pin = self.open_files.pins.pin(self.attr(self.small), has_writers=True)
        return pin is not None and not pin.close()

    async def copy_for_snapshot(self):
        pin = await self.vfs.snapshots.take_closed(self.attr(self.small))
        return pin is not None and not pin.close()

    async def copy_held_version(self):
        held = self.open_files.pins.held
        held.hold(version := (self.small, 1), self.small)
        await held.copy_away(self.small)
        return version in held

    async def copy_for_merge(self):
        fd = await self.vfs.changes._copy(self.small)
        return fd is not None and not self.vfs.changes._close(fd)


@pytest.fixture
def node(tmp_path):
    with contextlib.closing(Node(tmp_path)) as made:
        yield made


@pytest.mark.parametrize(
    "copy", ["copy_for_upload", "copy_for_snapshot", "copy_held_version", "copy_for_merge"]
)
@pytest.mark.parametrize(
    ("free_mib", "writer", "fits"),
    [
        (14, "passthrough", False),
        (17, "passthrough", True),
        (14, "closed", True),
        (12, "plain", True),
    ],
)
def test_a_copy_takes_only_room_that_is_not_promised(node, copy, free_mib, writer, fits):
    async def story():
        await node.fill(free_mib)
        assert await node.gets_passthrough() == (writer != "plain")
        if writer == "closed":
            await node.vfs.release(node.writer_fh)
        assert await getattr(node, copy)() == fits
        assert node.arena.reserved_bytes == 0

    trio.run(story)


@pytest.mark.parametrize(
    ("module", "copy"), [(snapshots, "copy_for_snapshot"), (changes, "copy_for_merge")]
)
def test_the_room_of_a_running_copy_is_not_promised(node, monkeypatch, module, copy):
    async def open_first(*call):
        assert not await node.gets_passthrough()
        call[0](*call[1:])

    async def story():
        await node.fill(14)
        monkeypatch.setattr(module, "run_in_thread", open_first)
        assert await getattr(node, copy)()
        await node.vfs.release(node.writer_fh)
        assert await node.gets_passthrough("step_2.pt")

    trio.run(story)


def test_a_writer_whose_open_has_waited_is_not_idle(node, monkeypatch):
    async def free_nothing_slowly(need_bytes):
        real = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: real() + admission.IDLE_PREDICTED_S + 1)

    async def story():
        await node.fill(6)
        node.cache.evictor.free = free_nothing_slowly
        assert not await node.gets_passthrough()

    trio.run(story)
