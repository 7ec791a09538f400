"""A node that does not publish renames a file whose object another program has replaced."""

from tests.cluster.uploads.test_durable import leader_of, objects, wait_durable, with_store
from tests.support.waiting import wait_until


def test_renamed_file_keeps_its_contents(nodes, store):
    theirs = {"same": b"other", "longer": b"updated by its owner"}
    for name in theirs:
        (store / name).write_bytes(b"first")
    with_store(nodes, store)
    mounts = {name: nodes.add(name, "--replicas", "0") for name in "ab"}
    del mounts[wait_until(lambda: leader_of(mounts["a"]), "the election")]
    (other,) = mounts.values()
    for name, data in theirs.items():
        assert (other.path / name).read_bytes() == b"first"
        (store / name).write_bytes(data)
        (other.path / name).rename(other.path / f"moved_{name}")
    wait_durable(other)
    assert objects(store) == theirs | {f"moved_{name}": b"first" for name in theirs}
