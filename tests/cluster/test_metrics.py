"""The metrics that alerts and dashboard in examples/monitoring use exist, are documented, and have correct values."""

import json
from pathlib import Path

import pytest
import yaml

from examples.monitoring import make_dashboard
from tests.cluster.conftest import NodeMaker
from tests.support.harness import REPO_ROOT
from tests.support.scrape import Scrape, names_in
from tests.support.waiting import DEADLINE, wait_until

MONITORING = REPO_ROOT / "examples/monitoring"


def alerts() -> list[dict[str, object]]:
    found = yaml.safe_load((MONITORING / "alerts.yaml").read_text())
    return [rule for group in found["groups"] for rule in group["rules"]]


def test_alerts_and_dashboard_use_documented_metrics(nodes: NodeMaker, store: Path) -> None:
    nodes.options = ("--durable", f"file://{store}", "--metrics", "127.0.0.1:0")
    one, two = nodes.add("a", "--disk", str(store.with_name("nvme"))), nodes.add("b")
    (one.path / "f").write_bytes(b"x" * 2_000_000)
    assert (two.path / "f").read_bytes() == b"x" * 2_000_000
    for mount in (one, two):
        mount.cli("wait", str(mount.path), "--timeout", DEADLINE, "-q")
    one.cli("wait", str(one.path), "--until", "replicated", "--timeout", DEADLINE, "-q")
    wait_until(lambda: Scrape.of(two).value("ckptfs_load_seconds_count"), "the load is counted")
    scrapes = [Scrape.of(mount) for mount in (one, two)]
    exported = scrapes[0].names() | scrapes[1].names()
    for rule in alerts():
        used = names_in(str(rule["expr"]))
        assert used or rule["alert"] in ("CkptfsMountGone", "CkptfsNotScraped")
        assert used <= exported, rule["alert"]
    dashboard = json.loads((MONITORING / "dashboard.json").read_text())
    for panel in dashboard["panels"]:
        for target in panel.get("targets", []):
            assert names_in(target["expr"]) <= exported, panel["title"]
    page = (REPO_ROOT / "docs/reference.md").read_text()
    table = scrapes[0].table()
    assert {word for word in page.split("`") if word.startswith("ckptfs_")} == set(table)
    assert all(kind and text for kind, text in table.values())
    assert scrapes[1].value("ckptfs_peer_received_bytes_total") >= 2_000_000
    assert scrapes[0].value("ckptfs_peer_sent_bytes_total") >= 2_000_000
    assert sum(each.value("ckptfs_publishing_node") for each in scrapes) == 1
    assert [each.value("ckptfs_members") for each in scrapes] == [2, 2]
    assert scrapes[0].value("ckptfs_etcd_up") == 1
    wait_until(lambda: not Scrape.of(one).value("ckptfs_under_replicated_files"), "replicas")


@pytest.mark.timed
def test_metrics_show_lost_nodes_and_etcd_outages(nodes_own_etcd: NodeMaker) -> None:
    nodes_own_etcd.options = ("--metrics", "127.0.0.1:0")
    one, two = map(nodes_own_etcd.add, "ab")
    (one.path / "f").write_text("f")
    two.kill_supervisor()
    (one.path / "g").write_text("g")
    wait_until(
        lambda: Scrape.of(one).value("ckptfs_under_replicated_files") > 0, "missing replicas"
    )
    wait_until(lambda: Scrape.of(one).value("ckptfs_degraded") == 1, "expiry of the lease")
    shown = one.cli("top", str(one.path), "--once").stdout
    assert "on fewer nodes than configured" in shown
    assert "on 1 of 2 nodes (a)" in shown
    nodes_own_etcd.etcd.kill()
    wait_until(lambda: Scrape.of(one).value("ckptfs_etcd_up") == 0, "the outage is noticed")


def test_dashboard_is_up_to_date_and_well_formed() -> None:
    assert (MONITORING / "dashboard.json").read_text() == make_dashboard.text()
    panels = json.loads(make_dashboard.text())["panels"]
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        at = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(at["x"], at["x"] + at["w"])
            for y in range(at["y"], at["y"] + at["h"])
        }
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells
    assert len({panel["id"] for panel in panels}) == len(panels)


def test_alerts_have_a_severity_and_an_action() -> None:
    names = [str(rule["alert"]) for rule in alerts()]
    assert len(set(names)) == len(names)
    for rule in alerts():
        assert rule["labels"]["severity"] in ("critical", "warning", "info")  # type: ignore[index]
        assert rule["annotations"]["summary"]  # type: ignore[index]
        assert rule["annotations"]["action"]  # type: ignore[index]
