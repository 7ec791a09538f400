"""Generates dashboard.json for Grafana: `python examples/monitoring/make_dashboard.py`.

Import the file in Grafana (Dashboards, New, Import), and choose the Prometheus data source that scrapes ckptfs.
"""

import json
from pathlib import Path
from typing import Any

SOURCE = {"type": "prometheus", "uid": "${source}"}
CHOSEN = '{instance=~"$instance"}'
STORE_SECONDS = f"rate(ckptfs_tier_request_seconds_bucket{CHOSEN}[5m])"
RATE = "$__rate_interval"  # Grafana derives it from the scrape interval
FIRING = 'ALERTS{alertname=~"Ckptfs.*", alertstate="firing"}'
# Only the elected node has the runs, so the choice of nodes does not apply.
RUN, BY_RUN = "{{run}} ({{user}})", "max by (run, user)"
SAVE_TIME = BY_RUN + ' (ckptfs_run_save_timestamp_seconds{save="%s"})'
WIDTH, HEIGHT = 8, 7
SIZES = {"table": (24, 5), "stat": (3, 4)}

# (title of the row, [(title of the panel, unit, [(legend, expression)], kind)])
ROWS: list[tuple[str, list[tuple[str, str, list[tuple[str, str]], str]]]] = [
    ("Active alerts", [("Alerts", "none", [("", FIRING)], "table")]),
    (
        "Data safety",
        [
            (
                "Dead mounts",
                "none",
                [("", 'count(up{job="ckptfs"} == 0) or vector(0)')],
                "zero",
            ),
            ("Lost files", "none", [("", f"max(ckptfs_lost_files{CHOSEN})")], "zero"),
            ("Damaged files", "none", [("", f"sum(ckptfs_damaged_files{CHOSEN})")], "zero"),
            (
                "Under-replicated",
                "none",
                [("", f"max(ckptfs_under_replicated_files{CHOSEN})")],
                "some",
            ),
            ("Not uploaded", "bytes", [("", f"sum(ckptfs_undurable_bytes{CHOSEN})")], "stat"),
            ("Oldest change", "s", [("", f"max(ckptfs_undurable_oldest_seconds{CHOSEN})")], "age"),
            ("Refused objects", "none", [("", f"sum(ckptfs_tier_alarms{CHOSEN})")], "zero"),
            (
                "Offline nodes",
                "none",
                [("", f"count(ckptfs_etcd_up{CHOSEN} == 0) or vector(0)")],
                "zero",
            ),
        ],
    ),
    (
        "Runs",
        [
            *(
                (
                    f"Age of the {save} save",
                    "s",
                    [(RUN, f"time() - ({SAVE_TIME % save} > 0)")],
                    "lines",
                )
                for save in ("newest", "safe", "durable")
            ),
            (
                "Training that the store lacks",
                "s",
                [(RUN, f"{SAVE_TIME % 'newest'} - ({SAVE_TIME % 'durable'} > 0) > 0")],
                "lines",
            ),
            ("RAM by run", "bytes", [(RUN, f"{BY_RUN} (ckptfs_run_memory_bytes)")], "lines"),
            (
                "To upload by run",
                "bytes",
                [(RUN, f"{BY_RUN} (ckptfs_run_undurable_bytes)")],
                "lines",
            ),
        ],
    ),
    (
        "Saves and loads",
        [
            (
                "Saved and loaded",
                "Bps",
                [
                    ("saved {{instance}}", f"rate(ckptfs_saved_bytes_total{CHOSEN}[{RATE}])"),
                    ("loaded {{instance}}", f"rate(ckptfs_loaded_bytes_total{CHOSEN}[{RATE}])"),
                ],
                "lines",
            ),
            (
                "Time to save a file, 99th percentile",
                "s",
                [
                    (
                        "",
                        f"histogram_quantile(0.99, sum by (le) (rate(ckptfs_save_seconds_bucket{CHOSEN}[5m])))",
                    )
                ],
                "lines",
            ),
            (
                "Files being saved",
                "short",
                [("{{instance}}", f"ckptfs_files_open_for_writing{CHOSEN}")],
                "lines",
            ),
        ],
    ),
    (
        "Memory",
        [
            (
                "RAM for files, by state",
                "bytes",
                [("{{state}}", f"sum by (state) (ckptfs_arena_bytes{CHOSEN})")],
                "stack",
            ),
            (
                "Evicted and fetched",
                "Bps",
                [
                    ("evicted {{instance}}", f"rate(ckptfs_evicted_bytes_total{CHOSEN}[{RATE}])"),
                    ("fetched {{instance}}", f"rate(ckptfs_fetched_bytes_total{CHOSEN}[{RATE}])"),
                ],
                "lines",
            ),
            (
                "Blocked by a full cache",
                "short",
                [("{{instance}}", f"ckptfs_waiting_for_room{CHOSEN}")],
                "lines",
            ),
        ],
    ),
    (
        "Local disk",
        [
            (
                "Disk by state",
                "bytes",
                [("{{state}}", f"sum by (state) (ckptfs_disk_bytes{CHOSEN})")],
                "stack",
            ),
            (
                "Moved to the disk",
                "Bps",
                [("{{instance}}", f"rate(ckptfs_disk_moved_bytes_total{CHOSEN}[{RATE}])")],
                "lines",
            ),
            (
                "Disk failures",
                "short",
                [
                    ("errors {{instance}}", f"increase(ckptfs_disk_errors_total{CHOSEN}[1h])"),
                    ("out of use {{instance}}", f"1 - ckptfs_disk_up{CHOSEN}"),
                ],
                "lines",
            ),
        ],
    ),
    (
        "Store",
        [
            (
                "Not uploaded yet",
                "bytes",
                [("{{instance}}", f"ckptfs_undurable_bytes{CHOSEN}")],
                "lines",
            ),
            (
                "Requests by outcome",
                "reqps",
                [
                    (
                        "{{outcome}}",
                        f"sum by (outcome) (rate(ckptfs_tier_requests_total{CHOSEN}[{RATE}]))",
                    )
                ],
                "stack",
            ),
            (
                "Request time, 99th percentile",
                "s",
                [
                    (
                        "{{operation}}",
                        f"histogram_quantile(0.99, sum by (le, operation) ({STORE_SECONDS}))",
                    )
                ],
                "lines",
            ),
            (
                "Sent and received",
                "Bps",
                [
                    ("sent", f"sum(rate(ckptfs_tier_sent_bytes_total{CHOSEN}[{RATE}]))"),
                    ("received", f"sum(rate(ckptfs_tier_received_bytes_total{CHOSEN}[{RATE}]))"),
                ],
                "lines",
            ),
            (
                "Retries",
                "reqps",
                [("{{instance}}", f"rate(ckptfs_tier_retries_total{CHOSEN}[{RATE}])")],
                "lines",
            ),
            (
                "Multipart uploads",
                "short",
                [("{{instance}}", f"ckptfs_multipart_uploads{CHOSEN}")],
                "lines",
            ),
        ],
    ),
    (
        "Cluster",
        [
            ("Live nodes", "short", [("{{instance}}", f"ckptfs_members{CHOSEN}")], "lines"),
            (
                "Replication lag",
                "bytes",
                [("{{instance}}", f"ckptfs_replication_lag_bytes{CHOSEN}")],
                "lines",
            ),
            (
                "Between nodes",
                "Bps",
                [
                    ("sent {{instance}}", f"rate(ckptfs_peer_sent_bytes_total{CHOSEN}[{RATE}])"),
                    (
                        "received {{instance}}",
                        f"rate(ckptfs_peer_received_bytes_total{CHOSEN}[{RATE}])",
                    ),
                ],
                "lines",
            ),
            ("etcd reachable", "short", [("{{instance}}", f"ckptfs_etcd_up{CHOSEN}")], "lines"),
            (
                "Requests to etcd",
                "reqps",
                [("{{instance}}", f"rate(ckptfs_etcd_requests_total{CHOSEN}[{RATE}])")],
                "lines",
            ),
            (
                "Changes not yet in etcd",
                "short",
                [("{{instance}}", f"ckptfs_outbox_changes{CHOSEN}")],
                "lines",
            ),
        ],
    ),
    (
        "Processes",
        [
            (
                "Failed operations",
                "ops",
                [
                    (
                        "{{errno}}",
                        f"sum by (errno) (rate(ckptfs_operation_errors_total{CHOSEN}[5m]))",
                    )
                ],
                "lines",
            ),
            (
                "Worker restarts",
                "short",
                [("{{instance}}", f"increase(ckptfs_worker_restarts_total{CHOSEN}[1h])")],
                "lines",
            ),
            (
                "Memory of the worker",
                "bytes",
                [("{{instance}}", f"process_resident_memory_bytes{CHOSEN}")],
                "lines",
            ),
        ],
    ),
]

# Descriptions of panels: what the value means and what to do about it
ADVICE = {
    "Alerts": "The annotation `action` of each alert says what to do.",
    "Dead mounts": "Run `ckptfs mount MOUNTPOINT` on that node to restore the mount with its files.",
    "Lost files": "`ckptfs nodes MOUNTPOINT` lists them. Bring their node back, and do not reboot it.",
    "Damaged files": "`ckptfs status MOUNTPOINT` lists them. No intact copy was found; check the node's memory.",
    "Under-replicated": "Normal for a short time after a save. `ckptfs nodes MOUNTPOINT` shows missing or full nodes.",
    "Not uploaded": "Data that is only in the RAM of nodes. `ckptfs unsaved MOUNTPOINT` lists the files and reasons.",
    "Oldest change": "Rises until a rule allows the upload, or while the store does not accept it.",
    "Refused objects": "`ckptfs status MOUNTPOINT` shows why: credentials, a policy, or the name of the bucket.",
    "Offline nodes": "These nodes cannot reach etcd. Their calls wait until it is back.",
    "Training that the store lacks": "From a run's durable save to its newest. See `ckptfs status MOUNTPOINT`.",
    "Disk failures": "`ckptfs status MOUNTPOINT` shows why. Without its disk, a node must fit new files into RAM.",
    "Blocked by a full cache": "Blocked writers get ENOSPC after a while. Delete old checkpoints.",
}
TYPES = {"table": "table"} | dict.fromkeys(("stat", "zero", "some", "age"), "stat")
# Each colour with the value from which it applies
STEPS: dict[str, list[tuple[str, int | None]]] = {
    "zero": [("green", None), ("red", 1)],
    "some": [("green", None), ("yellow", 1)],
    "age": [("green", None), ("yellow", 900), ("red", 3600)],
}


def make_panel(
    number: int, title: str, unit: str, series: list[tuple[str, str]], kind: str
) -> dict[str, Any]:
    """Returns one panel without its position."""
    targets = [
        {
            "refId": chr(ord("A") + at),
            "expr": expr,
            "legendFormat": legend or "__auto",
            "datasource": SOURCE,
        }
        for at, (legend, expr) in enumerate(series)
    ]
    defaults: dict[str, Any] = {"unit": unit, "min": 0}
    panel: dict[str, Any] = {
        "id": number,
        "title": title,
        "description": ADVICE.get(title, ""),
        "type": TYPES.get(kind, "timeseries"),
        "datasource": SOURCE,
        "targets": targets,
        "fieldConfig": {"defaults": defaults, "overrides": []},
    }
    if kind in STEPS:
        steps = [{"color": color, "value": value} for color, value in STEPS[kind]]
        defaults["thresholds"] = {"mode": "absolute", "steps": steps}
        panel["options"] = {"colorMode": "background", "reduceOptions": {"calcs": ["lastNotNull"]}}
    if kind == "table":
        targets[0] |= {"format": "table", "instant": True}
        hidden = dict.fromkeys(("Time", "Value", "__name__", "alertstate", "job"), True)
        panel["transformations"] = [{"id": "organize", "options": {"excludeByName": hidden}}]
    if kind == "stack":
        defaults["custom"] = {"fillOpacity": 40, "stacking": {"mode": "normal", "group": "A"}}
    return panel


def dashboard() -> dict[str, Any]:
    """Returns the dashboard as Grafana's JSON model."""
    panels: list[dict[str, Any]] = []
    y = 0
    for row, row_panels in ROWS:
        panels.append(
            {
                "id": len(panels) + 1,
                "type": "row",
                "title": row,
                "collapsed": False,
                "panels": [],
                "gridPos": {"x": 0, "y": y, "w": 24, "h": 1},
            }
        )
        y += 1
        width, height = SIZES.get(TYPES.get(row_panels[0][3], ""), (WIDTH, HEIGHT))
        for at, (title, unit, series, kind) in enumerate(row_panels):
            panel = make_panel(len(panels) + 1, title, unit, series, kind)
            per_row = 24 // width
            x, down = at % per_row * width, at // per_row * height
            panels.append(panel | {"gridPos": {"x": x, "y": y + down, "w": width, "h": height}})
        y += -(-len(row_panels) // (24 // width)) * height
    variables = [
        {"name": "source", "type": "datasource", "query": "prometheus", "label": "Prometheus"},
        {
            "name": "instance",
            "type": "query",
            "label": "Node",
            "datasource": SOURCE,
            "query": {"query": "label_values(ckptfs_info, instance)", "refId": "A"},
            "refresh": 2,
            "multi": True,
            "includeAll": True,
            "allValue": ".*",
            "current": {"text": "All", "value": "$__all"},
        },
    ]
    return {
        "title": "ckptfs",
        "uid": "ckptfs",
        "tags": ["ckptfs"],
        "schemaVersion": 39,
        "version": 1,
        "editable": True,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": variables},
        "panels": panels,
    }


def text() -> str:
    """Returns the contents of dashboard.json."""
    return json.dumps(dashboard(), indent=2) + "\n"


if __name__ == "__main__":
    Path(__file__).with_name("dashboard.json").write_text(text())
