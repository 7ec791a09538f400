"""Rules and the attribute user.ckptfs.persist apply to the whole cluster, whichever node sets them."""

import json
import os
from pathlib import Path

from tests.support.waiting import DEADLINE, wait_until

PERSIST = "user.ckptfs.persist"
DIFFER = "differ from those of the cluster"


def never(path):
    return f'[[rules]]\npath = "{path}"\npersist = "never"\n'


def shown(mount):
    return json.loads(mount.cli("config", "show", str(mount.path), "--json").stdout)


def paths_of(mount):
    return [rule["path"] for rule in mount.ask("rules")["rules"]]


def reload(mount, text, *flags, check=True):
    Path(shown(mount)["file"]).write_text(text)
    return mount.cli("config", "reload", str(mount.path), *flags, check=check)


def save(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"\xff" * 100)


def wait_skipped(mount, count):
    wait_until(lambda: mount.status()["durable"]["skipped_files"] == count, "skipped files")


def start(nodes, store):
    """Returns the publishing node, which has a rule, and a node without rules."""
    nodes.options = ("--durable", f"file://{store}")
    nodes.settings = never("scratch")
    publisher = nodes.add("a")
    publisher.cli("wait", str(publisher.path), "--timeout", DEADLINE)
    nodes.settings = ""
    return publisher, nodes.add("b")


def test_one_set_of_rules_applies_to_all_nodes(nodes_own_etcd, store):
    publisher, other = start(nodes_own_etcd, store)
    for text in (other.warnings, other.log(), str(other.status()["warnings"])):
        assert DIFFER in text
        assert "'scratch' persist never" in text
    origins = {value["key"]: value["origin"] for value in shown(other)["settings"]}
    assert origins["rules"] == "the cluster (node a)"
    assert reload(other, "").stdout == "no setting has changed\n"
    save(other.path / "scratch/f")
    wait_skipped(publisher, 1)

    worker_pid = publisher.worker_pid
    assert reload(other, never(other.path / "private")).stdout == "changed: rules\n"
    wait_until((store / "scratch/f").exists, "upload under the new rules")
    wait_skipped(publisher, 0)
    save(publisher.path / "private/f")
    wait_skipped(publisher, 1)
    assert publisher.worker_pid == worker_pid
    assert DIFFER not in str([mount.status()["warnings"] for mount in (publisher, other)])

    # this file still has the old rule
    assert reload(publisher, "transfers = 2\n" + never("scratch")).stdout == "changed: transfers\n"
    assert paths_of(publisher) == ["/private"]

    nodes_own_etcd.etcd.kill()
    refused = reload(other, never("logs"), check=False)
    assert refused.returncode == 1
    assert "cannot change the rules of the cluster" in refused.stderr
    assert paths_of(other) == ["/private"]
    assert other.ask("rules")["are_own"]


def test_persist_attribute_works_on_another_node(nodes, store):
    publisher, other = start(nodes, store)
    for name in ("scratch/later/f", "scratch/now é%"):
        save(other.path / name)
    (other.path / "private").mkdir()
    os.setxattr(other.path / "private", PERSIST, b"never")
    save(other.path / "private/f")
    wait_skipped(publisher, 3)
    os.setxattr(other.path / "scratch/later", PERSIST, b"never")
    os.setxattr(other.path / "scratch/later", PERSIST, b"always")
    wait_until((store / "scratch/later/f").exists, "upload after 'always'")
    os.setxattr(other.path / "scratch/now é%", PERSIST, b"now")
    wait_until(lambda: list(store.glob("scratch/now*")), "upload after 'now'")
    assert not (store / "private/f").exists()
    moved = (other.path / "private").rename(other.path / "moved")
    assert "persist = never" in other.cli("policy", str(moved / "f")).stdout
    os.removexattr(moved, PERSIST)
    wait_until((store / "moved/f").exists, "upload after the removal of 'never'")
