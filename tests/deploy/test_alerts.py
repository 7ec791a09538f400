"""Tests of the alert rules in examples/monitoring with promtool: in each case, only the expected alert fires.

The rules come from the PrometheusRule. The series have the same labels as with the Kubernetes manifests.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from examples.monitoring import make_dashboard, make_kubernetes
from tests.deploy.pods import documents
from tests.support.harness import REPO_ROOT

MONITORING = REPO_ROOT / "examples/monitoring"
OPERATOR = documents(MONITORING / "kubernetes.yaml")
DAEMON_SET = documents(REPO_ROOT / "examples/deploy/kubernetes/ckptfs.yaml")["DaemonSet"]
WANTED = "kube_daemonset_status_desired_number_scheduled{namespace='ckptfs', daemonset='ckptfs'}"
READY = "kube_daemonset_status_number_ready{namespace='ckptfs', daemonset='ckptfs'}"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        shutil.which("promtool") is None,
        reason="promtool is not installed; tests/run.sh installs it",
    ),
]

RUN = "run='sft', user='alice'"
NEWEST, DURABLE = (
    f"ckptfs_run_save_timestamp_seconds{{{RUN}, save='{save}'}}" for save in ("newest", "durable")
)
PENDING = f"ckptfs_run_undurable_bytes{{{RUN}}}"

# Metrics of one healthy node, one sample per minute. Its arena is half full.
HEALTHY = {
    "up": "1x130",
    WANTED: "3x130",
    READY: "3x100 2x5 3x25",  # a pod was replaced
    "ckptfs_lost_files": "0x130",
    "ckptfs_last_recovery_timestamp_seconds": "0x10 600x120",
    "ckptfs_missing_ram_bytes": "0x130",
    "ckptfs_tier_alarms": "0x130",
    "ckptfs_undurable_oldest_seconds": "0+10x130",
    "ckptfs_undurable_changes": "3x130",
    NEWEST: "600+60x130",
    DURABLE: "0+60x130",
    PENDING: "5x130",
    "ckptfs_under_replicated_files": "0x130",
    "ckptfs_damaged_files": "0x130",
    "ckptfs_checksum_failures_total": "2x130",
    "ckptfs_wrong_answers_total": "0x130",
    "ckptfs_conflicts_total": "1x130",
    "ckptfs_etcd_up": "1x130",
    "ckptfs_tier_requests_total{outcome='ok'}": "0+100x130",
    "ckptfs_tier_requests_total{outcome='failed'}": "0+1x130",
    "ckptfs_tier_up": "1x120 0x2 1x8",
    "ckptfs_publishing_node": "1x130",
    "ckptfs_waiting_for_room": "0x130",
    "ckptfs_arena_size_bytes": "100x130",
    "ckptfs_arena_bytes{state='free'}": "50x130",
    "ckptfs_arena_bytes{state='unsafe'}": "10x130",
    "ckptfs_operation_errors_total{errno='EIO'}": "0x130",
    "ckptfs_worker_restarts_total": "7x130",
    "ckptfs_passthrough": "1x130",
}

# Changes to HEALTHY that make each alert fire after two hours
CASES = {
    "CkptfsMountGone": {"up": "1x120 0x10"},
    "CkptfsNotScraped": {"up": "_x130"},
    "CkptfsPodMissing": {READY: "3x110 2x20"},
    "CkptfsFilesLost": {"ckptfs_lost_files": "0x120 2x10"},
    "CkptfsRecovered": {"ckptfs_last_recovery_timestamp_seconds": "_x100 6000x30"},
    "CkptfsSafeCheckpointFreed": {"ckptfs_missing_ram_bytes": "0x120 5000000x10"},
    "CkptfsTierRefuses": {"ckptfs_tier_alarms": "0x120 1x10"},
    "CkptfsUndurableForLong": {"ckptfs_undurable_oldest_seconds": "0+60x130"},
    "CkptfsRunNotDurable": {DURABLE: "60x130"},
    "CkptfsUnderReplicated": {"ckptfs_under_replicated_files": "5x130"},
    "CkptfsDamagedFiles": {"ckptfs_damaged_files": "1x130"},
    "CkptfsChecksumFailures": {"ckptfs_checksum_failures_total": "2x100 3x30"},
    "CkptfsWrongAnswers": {"ckptfs_wrong_answers_total": "0x100 1x30"},
    "CkptfsConflicts": {"ckptfs_conflicts_total": "1x100 2x30"},
    "CkptfsEtcdUnreachable": {"ckptfs_etcd_up": "1x110 0x20"},
    "CkptfsTierFailing": {"ckptfs_tier_requests_total{outcome='failed'}": "0+50x130"},
    "CkptfsTierUnreachable": {"ckptfs_tier_up": "1x110 0x20"},
    "CkptfsNoPublishingNode": {"ckptfs_publishing_node": "1x110 0x20"},
    "CkptfsDiskFails": {"ckptfs_disk_up": "1x110 0x20"},
    "CkptfsFull": {"ckptfs_waiting_for_room": "0x120 1x10"},
    "CkptfsAlmostFull": {"ckptfs_arena_bytes{state='free'}": "2x130"},
    # failures are seen even if a new worker resets the counter
    "CkptfsOperationsFail": {"ckptfs_operation_errors_total{errno='EIO'}": "9x120 0x3 1x7"},
    "CkptfsWorkerRestarts": {"ckptfs_worker_restarts_total": "0x115 1+1x15"},
    "CkptfsPlainLane": {"ckptfs_passthrough": "0x130"},
}


def as_case(changed: dict[str, str], fires: list[str]) -> dict[str, object]:
    """Returns a test case for promtool, in which exactly the alerts in *fires* must fire."""
    pods = DAEMON_SET["spec"]["template"]["metadata"]["labels"]
    job = pods[OPERATOR["PodMonitor"]["spec"]["jobLabel"]]
    series = []
    for name, values in (HEALTHY | changed).items():
        metric, brace, labels = name.partition("{")
        more = f", {labels}" if brace else "}"
        series.append(
            {"series": f"{metric}{{job='{job}', instance='a:9469'{more}", "values": values}
        )
    return {
        "interval": "1m",
        "input_series": series,
        "promql_expr_test": [
            {
                "expr": "count by (alertname) (ALERTS{alertstate='firing'})",
                "eval_time": "125m",
                "exp_samples": [
                    {"labels": f"{{alertname='{name}'}}", "value": 1} for name in fires
                ],
            }
        ],
    }


def test_dashboard_queries_are_valid(tmp_path: Path) -> None:
    queries = [
        target["expr"].replace(make_dashboard.RATE, "1m")
        for panel in make_dashboard.dashboard()["panels"]
        for target in panel.get("targets", [])
    ]
    assert len(queries) > 20
    rules = [{"record": f"panel:{number}", "expr": expr} for number, expr in enumerate(queries)]
    path = tmp_path / "panels.yaml"
    path.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    subprocess.run(["promtool", "check", "rules", path], check=True)


def test_documented_prometheus_configurations_are_valid(tmp_path: Path) -> None:
    shutil.copy(MONITORING / "alerts.yaml", tmp_path)
    text = "".join(page.read_text() for page in REPO_ROOT.glob("docs/**/*.md"))
    found = re.findall(r"^```yaml\n(# prometheus.yml\n.*?)^```", text, re.MULTILINE | re.DOTALL)
    assert len(found) == 2
    for text in found:
        config = yaml.safe_load(text)
        # Debian's Prometheus is built without Kubernetes.
        config["scrape_configs"][0].pop("kubernetes_sd_configs", None)
        (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
        subprocess.run(["promtool", "check", "config", tmp_path / "prometheus.yml"], check=True)


def test_operator_manifest_matches_alerts_and_pods() -> None:
    assert (MONITORING / "kubernetes.yaml").read_text() == make_kubernetes.text(), (
        "run make_kubernetes.py"
    )
    monitor, pods = OPERATOR["PodMonitor"], DAEMON_SET["spec"]["template"]
    assert monitor["metadata"]["namespace"] == DAEMON_SET["metadata"]["namespace"]
    assert monitor["spec"]["selector"]["matchLabels"].items() <= pods["metadata"]["labels"].items()
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    ports = [port["name"] for port in pods["spec"]["containers"][0]["ports"]]
    assert endpoint["port"] in ports


def test_every_alert_has_a_test_case() -> None:
    groups = OPERATOR["PrometheusRule"]["spec"]["groups"]
    assert {rule["alert"] for group in groups for rule in group["rules"]} == set(CASES)


@pytest.mark.long
@pytest.mark.slow
def test_each_alert_fires_only_in_its_case(tmp_path: Path) -> None:
    cases = [as_case({}, [])] + [as_case(changed, [name]) for name, changed in CASES.items()]
    # a run that has ended, and one that a rule keeps out of the store
    cases += [
        as_case({DURABLE: "60x130"} | one, []) for one in ({NEWEST: "60x130"}, {PENDING: "0x130"})
    ]
    # a full mount without object store and cluster
    local = {
        "ckptfs_arena_bytes{state='free'}": "2x130",
        "ckptfs_arena_bytes{state='local'}": "9x130",
    }
    cases.append(
        as_case(local | {"ckptfs_arena_bytes{state='unsafe'}": "_x130"}, ["CkptfsAlmostFull"])
    )
    path, rules = tmp_path / "tests.yaml", tmp_path / "rules.yaml"
    rules.write_text(yaml.safe_dump(OPERATOR["PrometheusRule"]["spec"]))
    path.write_text(yaml.safe_dump({"rule_files": [str(rules)], "tests": cases}))
    subprocess.run(["promtool", "check", "rules", MONITORING / "alerts.yaml"], check=True)
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
