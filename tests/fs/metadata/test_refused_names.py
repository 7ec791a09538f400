"""Tests that a mount with an object store refuses names that cannot be keys."""

import errno

import pytest

from fs.errors import FsError
from fs.storage.base import HIDDEN
from fs.types import RENAME_EXCHANGE, ROOT_INO, Op
from tests.support.nodes.discovery_node import DiscoveryNode, filled
from tests.support.nodes.durable_node import run

DEEP = "/".join(["d" * 250] * 4)  # leaves 20 bytes of a key for the directory above
LONGEST, TOO_LONG = "n" * 20, "n" * 21


@pytest.fixture
def node(tmp_path):
    node = DiscoveryNode(tmp_path, filled({f"run/{DEEP}": b"1", f"{TOO_LONG}/file": b"2"}))
    yield node
    node.close()


async def refusal(call):
    with pytest.raises(FsError) as error:
        await call
    return error.value.errno


def test_no_call_creates_the_reserved_name(node):
    async def main():
        await node.write("file", b"")
        assert await refusal(node.write(HIDDEN, b"")) == errno.EPERM
        assert await refusal(node.mkdir(HIDDEN)) == errno.EPERM
        assert await refusal(node.symlink(HIDDEN, b"file")) == errno.EPERM
        assert await refusal(node.link("file", HIDDEN)) == errno.EPERM
        assert await refusal(node.rename("file", HIDDEN)) == errno.EPERM

    run(main)


@pytest.mark.parametrize(
    "rename", [("run", LONGEST + "x"), (TOO_LONG, "run", RENAME_EXCHANGE)], ids=["move", "exchange"]
)
def test_rename_checks_keys_that_were_never_listed(node, rename):
    async def main():
        assert await refusal(node.rename(*rename)) == errno.ENAMETOOLONG
        await node.rename("run", LONGEST)
        assert await node.find(f"{LONGEST}/{DEEP}") is not None

    run(main)


def test_executed_rename_is_not_refused_when_resent(node):
    async def main():
        places = (ROOT_INO, b"new"), (ROOT_INO, b"x" * 30)
        await node.mkdir("new")
        await node.vfs.rename(*places, 0, Op(0, 0, 77))
        await node.rename("run", "new")
        await node.vfs.rename(*places, 0, Op(0, 0, 77, resent=True))
        unexecuted = node.vfs.rename(*places, 0, Op(0, 0, 78, resent=True))
        assert await refusal(unexecuted) == errno.ENAMETOOLONG

    run(main)
