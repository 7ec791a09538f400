"""Which rules apply when nodes start, restart and reload, and when etcd loses data."""

import uuid

import pytest
import trio

from fs.metadata.database import Index
from fs.policy.rules import Rule
from mount.config.cluster_rules import ClusterRules
from replicator.cluster.etcd import Etcd, Txn
from replicator.cluster.schema import RULES_KEY, NodeRecord, encode, node_key

pytestmark = pytest.mark.services

OLD, NEW = [Rule("run", retain="all")], [Rule("run", retain="last 2")]


class Nodes:
    """Nodes that have only rules, a database and a record in etcd."""

    def __init__(self, endpoints, directory):
        self.etcd = Etcd(endpoints, uuid.uuid4().hex.encode())
        self.directory = directory
        self.indexes = {}

    def worker(self, name, rules):
        if name not in self.indexes:
            self.indexes[name] = Index(self.directory / name)
        return ClusterRules(self.indexes[name], name, rules)

    def mount(self, name, rules):
        node = self.worker(name, rules)
        trio.run(node.join, self.etcd)
        self.put(node_key(name), encode(NodeRecord("", "", rules=node.own_fingerprint)))
        return node

    def put(self, key, value):
        trio.run(self.etcd.txn, Txn().delete(key) if value is None else Txn().put(key, value))

    def applied(self, node):
        trio.run(node.refresh, self.etcd)
        return [numbered.rule for numbered in node.policy.rules]


@pytest.fixture
def nodes(etcd, tmp_path):
    made = Nodes(etcd.endpoints, tmp_path)
    yield made
    for index in made.indexes.values():
        index.close()


@pytest.mark.parametrize(("first", "second"), [(OLD, NEW), (OLD, []), ([], NEW)])
def test_joining_node_gets_the_rules_and_a_warning(nodes, first, second):
    a, b = nodes.mount("a", first), nodes.mount("b", second)
    assert nodes.applied(a) == nodes.applied(b) == first
    assert a.warnings() == []
    assert "set by node a" in b.warnings()[0]
    assert "'run'" not in b.warnings(with_paths=False)[0]


def test_new_worker_knows_the_rules_without_etcd(nodes):
    nodes.mount("a", OLD)
    nodes.mount("b", NEW)
    nodes.put(node_key("a"), None)
    worker = nodes.worker("b", NEW)
    assert worker.policy.rule_for("run/f").rule == OLD[0]
    assert nodes.applied(worker) == OLD


@pytest.mark.parametrize(("brought", "applied"), [(NEW, NEW), ([], OLD)])
def test_restart_of_the_whole_cluster(nodes, brought, applied):
    nodes.mount("a", OLD)
    nodes.put(node_key("a"), None)
    assert nodes.applied(nodes.mount("b", brought)) == applied


def test_rolling_restart_changes_rules_at_the_last_node(nodes):
    for name in "ab":
        nodes.mount(name, OLD)
    a = nodes.mount("a", NEW)
    assert nodes.applied(a) == OLD
    generation = a.policy.generation
    nodes.mount("b", NEW)
    assert nodes.applied(a) == NEW
    assert a.policy.generation > generation


def test_outdated_file_does_not_undo_a_reload(nodes):
    assert trio.run(nodes.mount("a", OLD).reload, nodes.etcd, NEW)
    a = nodes.mount("a", OLD)
    assert nodes.applied(a) == NEW
    assert a.warnings()
    assert trio.run(a.reload, nodes.etcd, OLD)
    assert nodes.applied(a) == OLD


@pytest.mark.parametrize("has_backup", [True, False])
def test_rules_return_after_etcd_lost_them(nodes, has_backup):
    a = nodes.mount("a", OLD)
    backup = a.record.encode()
    trio.run(a.reload, nodes.etcd, NEW)
    nodes.put(RULES_KEY, backup if has_backup else None)
    b = nodes.mount("b", OLD)
    assert nodes.applied(a) == nodes.applied(b) == NEW


@pytest.mark.parametrize(
    "value", [b"\xff", b'{"rules":[{"path":"a","new":1}],"node":"c","serial":5}']
)
def test_unreadable_rules_stay_until_a_reload(nodes, value):
    a = nodes.mount("a", OLD)
    nodes.put(RULES_KEY, value)
    assert nodes.applied(a) == OLD
    assert "cannot read the rules" in a.warnings()[0]
    assert trio.run(nodes.etcd.get, RULES_KEY)[0].value == value
    trio.run(a.reload, nodes.etcd, OLD)
    assert a.warnings() == []
