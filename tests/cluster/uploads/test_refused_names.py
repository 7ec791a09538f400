"""Tests that every node refuses names that the object store cannot store."""

import pytest

from fs.storage.base import HIDDEN


def test_no_node_creates_the_reserved_name(nodes, store):
    nodes.options = "--durable", f"file://{store}"
    for name in "ab":
        top = nodes.add(name).path
        file, reserved = top / name, top / HIDDEN
        file.write_bytes(b"kept")
        for call, *arguments in (
            (reserved.write_bytes, b""),
            (reserved.mkdir,),
            (reserved.symlink_to, file),
            (reserved.hardlink_to, file),
            (file.rename, reserved),
        ):
            with pytest.raises(PermissionError):
                call(*arguments)
        assert file.read_bytes() == b"kept"
