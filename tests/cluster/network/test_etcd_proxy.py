"""Nodes that reach etcd only through `etcd grpc-proxy`."""

import shutil

import pytest

from tests.cluster.replication.test_copies import members_of
from tests.support.tiers import only_long
from tests.support.waiting import DEADLINE, wait_until


@pytest.mark.parametrize("loses_data", [False, only_long(True)])
def test_a_cluster_works_through_the_proxy(nodes_own_etcd, store, loses_data):
    nodes, etcd = nodes_own_etcd, nodes_own_etcd.etcd

    def save(node, name):
        (node.path / name).write_text(name)
        for state in ("replicated", "durable"):
            node.cli("wait", str(node.path), "--until", state, "--timeout", DEADLINE)
        assert (store / name).read_text() == (a.path / name).read_text() == name

    with etcd.proxy() as (host, port):
        nodes.url, nodes.options = f"etcd://{host}:{port}/proxied", ("--durable", str(store))
        a, b = map(nodes.add, "ab")
        save(b, "first")
        if loses_data:  # the proxy keeps the streams of all watches open
            etcd.kill()
            shutil.rmtree(etcd.members[0].data)
            etcd.again()
            wait_until(
                lambda: (
                    "first"
                    in etcd.etcdctl("get", "--prefix", "--keys-only", "/ckptfs/proxied/name/")
                ),
                "the restore",
                0.5,
            )
            save(b, "second")
        b.umount()
        wait_until(lambda: "b" not in members_of(a), "the end of its lease")
        a.umount()
