"""With default settings, a cluster that has nothing to heal changes nothing, and sends few requests."""

import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.safety_times import RENEW_S, VALID_S
from fs.storage.base import OWNER_KEY
from tests.mount.forming.test_healing import save, send
from tests.mount.forming.test_members import wait_for_text
from tests.support.services.fault_proxy import FaultProxy
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.fixture
def cluster(node, rgw):
    """Five nodes, the proxy before their bucket, and a function that reads the cluster's part of the record."""
    bucket, nodes = rgw.new_bucket(), [node(name) for name in "abcde"]

    def start(one):
        one.mount.env |= rgw.credentials_env()
        one.start("--cluster", "auto", "--durable", f"s3://{bucket}", "--s3-endpoint", proxy.url)

    def record():
        return json.load(rgw.owner.get_object(Bucket=bucket, Key=OWNER_KEY)["Body"])["cluster"]

    with FaultProxy(rgw.port) as proxy:
        with ThreadPoolExecutor(len(nodes)) as pool:
            list(pool.map(start, nodes))
        wait_until(lambda: len(record()["nodes"]) == len(nodes), "three members and two spares", 1)
        yield nodes, proxy, record


def test_an_idle_cluster_sends_at_most_30_requests_a_minute(cluster):
    nodes, proxy, _ = cluster
    save(nodes[0], "file", "text")
    time.sleep(60)
    before = proxy.counts
    time.sleep(180)
    sent = proxy.counts - before
    print(sent)
    assert 0 < sent.total() <= 3 * 30


def test_a_pause_of_30_s_changes_no_generation(cluster):
    nodes, proxy, record = cluster
    generation = record()["generation"]
    for number, count in enumerate((1, 2, 3, 5, 0)):
        members = {member["node"] for member in nodes[0].agent()["members"]}
        paused = sorted(nodes, key=lambda one: one.name not in members)[:count]
        send(paused, signal.SIGSTOP)
        if not paused:
            proxy.refuse()
        time.sleep(RENEW_S)
        send(paused, signal.SIGCONT)
        if not paused:
            proxy.listen()
        save(nodes[number], f"file-{number}", "text")
        for one in nodes:
            wait_for_text(one, f"file-{number}", "text")
        wait_until(lambda: len(record()["nodes"]) == len(nodes), "all nodes in the record", 1)
    time.sleep(VALID_S)
    assert record()["generation"] == generation
