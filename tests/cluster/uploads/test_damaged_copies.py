"""A copy that was damaged in RAM never becomes an object: the object would get checksums that match the damage."""

import random

from tests.cluster.replication.test_copies import MIB, wait_replicated
from tests.cluster.replication.test_true_states import damage
from tests.cluster.uploads.test_durable import leader_of, wait_durable
from tests.support.waiting import wait_until

FILES = {name: random.Random(size).randbytes(size) for name, size in (("a", MIB), ("b", 9 * MIB))}


def test_publisher_does_not_upload_its_damaged_replica(nodes, store):
    nodes.settings = 'scrub_mib_s = 0\n[[rules]]\npath = "**"\npersist = "never"\n'
    nodes.options = "--durable", f"file://{store}"
    mounts = {name: nodes.add(name) for name in "ab"}
    publisher = mounts.pop(wait_until(lambda: leader_of(mounts["a"]), "the election"))
    (writer,) = mounts.values()
    for name, data in FILES.items():
        for folder in ("intact", "hopeless"):
            (writer.path / folder).mkdir(exist_ok=True)
            (writer.path / folder / name).write_bytes(data)
    wait_replicated(writer.path, mount=writer)
    for name in FILES:
        damage(publisher, f"intact/{name}")
        damage(publisher, f"hopeless/{name}")

    writer.cli("persist", str(writer.path / "intact"))
    wait_durable(writer, writer.path / "intact")
    assert [name for name in FILES if (store / "intact" / name).read_bytes() != FILES[name]] == []

    writer.kill_supervisor()
    publisher.cli("persist", str(publisher.path / "hopeless"))
    wait_until(
        lambda: (
            publisher.cli("unsaved", str(publisher.path), check=False).stdout.count("damaged")
            == len(FILES)
        ),
        "the report of both files",
    )
    assert not any((store / "hopeless" / name).exists() for name in FILES)


def test_small_file_from_another_node_is_verified(nodes, store):
    nodes.settings = 'scrub_mib_s = 0\n[[rules]]\npath = "**"\npersist = "never"\n'
    nodes.options = "--durable", f"file://{store}"
    mounts = {name: nodes.add(name) for name in "abc"}
    del mounts[wait_until(lambda: leader_of(mounts["a"]), "the election")]
    writer, _ = mounts.values()
    names = [f"file_{letter}" for letter in "abcdef"]
    for name in names:
        (writer.path / name).write_bytes(FILES["a"])
    wait_replicated(writer.path, mount=writer)
    for name in names:
        damage(writer, name)
    writer.cli("persist", str(writer.path))
    wait_durable(writer)
    assert [name for name in names if (store / name).read_bytes() != FILES["a"]] == []
