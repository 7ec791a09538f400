"""All Prometheus metrics of a mount.

Invariants:
- Collecting takes no longer than `ckptfs status`.
- Counters restart at 0 with each worker, which Prometheus handles.
- Metrics that do not apply to a mount (no object store, no cluster) are left out.
- Labels have few values. Only those of runs have paths: at most `MAX_RUNS`, which every user may list.
"""

import contextlib
import errno
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import trio
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from fs.errors import FAILURES
from fs.storage.request_metrics import Histogram, MeteredStore
from mount import VERSION
from mount.node.elected.runs import STEP_S, all_runs
from mount.node.node import Node
from mount.node.reports.status import (
    ClusterStatus,
    StoreStatus,
    checkpoints_status,
    cluster_status,
    disk_status,
    store_status,
)
from mount.protocol.permissions import HIDDEN, Caller, caller
from mount.protocol.runs import RunReport

MAX_RUNS = 200
HIDDEN_RUNS, OTHER_RUNS = "(hidden)", "(other)"
ANYBODY = Caller(-1)

# Each line of these tables consists of the name of a metric, the field with its value, and the help text.
_MOUNT = """
worker_restarts_total worker_restarts Worker processes replaced since the filesystem was mounted.
passthrough passthrough 1 if the kernel reads and writes file data directly (passthrough); 0 if the worker does.
arena_size_bytes size_bytes Size of the cache, the RAM for files.
files files Files of all types except directories.
directories directories Directories.
files_open_for_writing writing_files Files open for writing, which means saves in progress.
saved_bytes_total saved_bytes Total size of saved files.
loaded_bytes_total loaded_bytes Total size of loaded files.
"""
_DURABLE = """
undurable_changes pending_objects Changes not yet uploaded to the store.
undurable_bytes pending_bytes Bytes not yet uploaded to the store.
undurable_oldest_seconds oldest_age_s Age of the oldest change not yet uploaded; 0 if there is none.
uploading_files uploading Files being uploaded.
durable_changes_total written_objects Changes applied to the store.
durable_bytes_total written_bytes Bytes uploaded and confirmed by the store.
tier_retries_total retries Retried requests to the store.
uploads_aborted_total aborted_uploads Multipart uploads aborted and removed from the store.
tier_troubles trouble_count Objects whose last request failed; ckptfs retries them.
tier_alarms alarms Objects that the store refuses (credentials, policy); retries do not help.
multipart_uploads ledger_uploads Multipart uploads in progress or waiting to be aborted.
"""
_STORE = """
tier_up is_up 1 if the store answers; 0 if all requests fail.
tier_sent_bytes_total sent_bytes Bytes sent to the store.
tier_received_bytes_total received_bytes Bytes received from the store.
"""
_CLUSTER = """
etcd_up etcd_up 1 if etcd answers; 0 if calls wait for it.
etcd_requests_total etcd_requests Requests to etcd.
etcd_sent_bytes_total etcd_sent_bytes Bytes sent to etcd.
outbox_changes waiting Changes that this node still has to restore in etcd.
outbox_oldest_seconds waiting_s Age of the oldest change not yet written to etcd.
conflicts_total conflicts Name conflicts found when restoring what etcd had lost.
members members Live nodes in the cluster.
replication_lag_bytes to_copy_bytes Bytes that this node still has to copy from other nodes.
replication_lag_files to_copy_files Files that this node still has to copy from other nodes.
under_replicated_files under_replicated_files Files with fewer replicas than configured, in the whole cluster.
under_replicated_bytes under_replicated_bytes Bytes in files with fewer replicas than configured, in the whole cluster.
lost_files lost_files Files without a live replica.
lost_bytes lost_bytes Bytes in files without a live replica.
degraded degraded 1 if the cluster has too few nodes for the configured number of replicas.
copied_files_total copied_files Files copied from other nodes.
peer_sent_bytes_total peer_sent_bytes Bytes sent to other nodes.
peer_received_bytes_total peer_received_bytes Bytes received from other nodes.
publishing_node is_publishing_node 1 if this node is the elected node, which directs the uploads of the cluster.
tier_writer is_publishing_node Earlier name of ckptfs_publishing_node.
"""
_CHECKPOINTS = """
recoveries_total recoveries Recoveries that restored a checkpoint or moved one to .ckptfs-aside, in the whole cluster.
last_recovery_timestamp_seconds last_recovery_s Time of the last recovery; 0 if there was none.
retired_bytes retired_bytes RAM of deleted or overwritten checkpoints that are kept until a newer one is safe.
missing_ram_bytes missing_ram_bytes Memory that was missing to keep deleted checkpoints until a newer one was safe.
"""
_DISK = """
disk_up is_up 1 if the local disk works; 0 if it gets no new files.
disk_errors_total errors Errors of the local disk.
disk_moved_files_total moved_files Files moved from RAM to the local disk.
disk_moved_bytes_total moved_bytes Bytes moved from RAM to the local disk.
"""
_CACHE = """
evicted_files_total evicted_files Files evicted from RAM.
evicted_bytes_total evicted_bytes Bytes evicted from RAM.
fetched_bytes_total fetched_bytes Bytes fetched into RAM from the store or another node.
wrong_answers_total wrong_answers Corrupt responses from the store or another node; discarded and retried.
waiting_for_room waiting_for_room Requests blocked because the cache is full.
scrubbed_bytes_total scrubbed_bytes Bytes in RAM verified against their checksums.
checksum_failures_total damaged_files Files found corrupted in RAM.
repaired_files_total repaired_files Corrupted files repaired from another copy.
damaged_files not_repaired Files that are corrupted in RAM and not repaired yet.
"""


def _metrics(table: str, values: Mapping[str, Any]) -> Iterator[Metric]:
    """Yields the metrics of a table. The value of a list is its length, and that of None is 0."""
    for line in table.strip().splitlines():
        name, field, text = line.split(maxsplit=2)
        value = values[field]
        number = float(len(value) if isinstance(value, list) else value or 0)
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        yield kind(f"ckptfs_{name}", text, value=number)


def _by_state(name: str, text: str, values: Mapping[str, float]) -> Metric:
    metric = GaugeMetricFamily(f"ckptfs_{name}", text, labels=["state"])
    for state, value in values.items():
        metric.add_metric([state], float(value))
    return metric


def _histograms(
    name: str, text: str, histograms: Mapping[str, Histogram], label: str = ""
) -> Metric:
    metric = HistogramMetricFamily(f"ckptfs_{name}", text, labels=[label] if label else [])
    for value, histogram in sorted(histograms.items()):
        metric.add_metric([value] if label else [], histogram.buckets(), histogram.total)
    return metric


class Metrics:
    """Collects the metrics of one mount, for a registry of prometheus_client.

    *run_dir* contains the state file of the supervisor.
    """

    def __init__(self, node: Node, run_dir: Path) -> None:
        self._node = node
        self._run_dir = run_dir
        self._vfs = node.vfs
        self._runs: list[RunReport] = []
        self._rest_until_s = 0.0

    async def refresh(self) -> None:
        """Reads the runs for the next `collect`. In a cluster, only the elected node has them."""
        keeper, runs, began_s = self._node.keeper, [], trio.current_time()
        if began_s < self._rest_until_s:
            return
        if keeper is not None and keeper.book.is_open:
            with caller.set(ANYBODY), trio.move_on_after(2 * STEP_S):
                runs = (await all_runs(self._node, confirms=False)).runs
        # Frequent requests get at most a tenth of the worker's time.
        self._runs, self._rest_until_s = runs, began_s + 10 * (trio.current_time() - began_s)

    def collect(self) -> Iterator[Metric]:
        """Yields all metrics with their current values."""
        node, store = self._node, self._node.core.resources.store
        durable = store_status(node)
        cluster = None if node.cluster is None else cluster_status(node, node.cluster)
        yield from self._mount(durable, cluster)
        if node.keeper is not None:
            yield from _run_metrics(self._runs, has_store=store is not None)
        if (disk := disk_status(node)) is not None:
            yield from _metrics(_DISK, {**disk, "is_up": not disk["problem"]})
            sizes = {"used": disk["used_bytes"], "free": disk["free_bytes"]}
            yield _by_state("disk_bytes", "Bytes of the local disk by state: used; free.", sizes)
        if durable is not None:
            alarms = sum(trouble["permanent"] for trouble in durable["troubles"])
            yield from _metrics(_DURABLE, {**durable, "alarms": alarms})
        if store is not None:
            yield from _store_requests(store)
        if cluster is not None:
            yield from _metrics(_CLUSTER, {**cluster, "etcd_up": cluster["etcd"] == "reachable"})
            text = "Size of the etcd database including history, and its quota (0 if unknown)."
            sizes = {"used": cluster["etcd_used_bytes"], "quota": cluster["etcd_quota_bytes"]}
            yield _by_state("etcd_bytes", text, sizes)
        if (status := cluster or durable) is not None:
            yield from _metrics(_CACHE, {**status, **status["scrub"]})
            kept = checkpoints_status(node)
            last_ns = max((each["at_ns"] for each in kept["last_recoveries"]), default=0)
            yield from _metrics(_CHECKPOINTS, {**kept, "last_recovery_s": last_ns / 1e9})

    def _mount(
        self, durable: StoreStatus | None, cluster: ClusterStatus | None
    ) -> Iterator[Metric]:
        supervisor: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError):  # not written yet
            supervisor = json.loads((self._run_dir / "state.json").read_text())
        yield self._info(supervisor, durable or {}, cluster or {})
        stats, index, space = self._node.core.activity, self._vfs.index, self._vfs.arena.space()
        files, directories = index.counts()
        values = {
            "worker_restarts": supervisor.get("worker_restarts"),
            "passthrough": supervisor.get("lane") == "passthrough",
            "size_bytes": space.size_bytes,
            "files": files,
            "directories": directories,
            "writing_files": self._vfs.open_files.writing_inodes(),
            "saved_bytes": stats.saved_bytes,
            "loaded_bytes": stats.loaded_bytes,
        }
        yield from _metrics(_MOUNT, values)
        text = (
            "Bytes of the cache by state: writing; unsafe (neither uploaded nor on enough nodes); safe; local (the "
            "mount has neither store nor cluster); reserved; free."
        )
        yield _by_state("arena_bytes", text, self._arena(durable, cluster))
        text = "Space for names and extended attributes by state: used; free; largest_user (the user who uses most)."
        largest = max((use.bytes for use in index.use()), default=0)
        sizes = {"used": index.used_bytes(), "free": max(0, index.free_bytes())}
        yield _by_state("metadata_bytes", text, sizes | {"largest_user": largest})
        text = "Time to save a file, from the first open for writing to the last close."
        yield _histograms("save_seconds", text, {"": stats.save_seconds})
        text = "Time to load a file, from the first open for reading to the last close."
        yield _histograms("load_seconds", text, {"": stats.load_seconds})
        text = "Operations that failed unexpectedly (EIO, ENOSPC, ...)."
        errors = CounterMetricFamily("ckptfs_operation_errors", text, labels=["errno"])
        failures = self._node.core.kernel.stats.failures
        # export every errno from the start: `increase` ignores the first sample of a new series
        for name in sorted(failures.keys() | {errno.errorcode[code] for code in FAILURES}):
            errors.add_metric([name], float(failures[name]))
        yield errors

    def _info(
        self, supervisor: dict[str, Any], durable: Mapping[str, Any], cluster: Mapping[str, Any]
    ) -> Metric:
        labels = {
            "version": VERSION,
            "mount": self._node.core.settings.name,
            "mountpoint": str(supervisor.get("mountpoint", "")),
            "lane": str(supervisor.get("lane", "")),
            "tier": durable.get("tier", ""),
            "cluster": cluster.get("name", ""),
            "node": cluster.get("node", ""),
        }
        text = "Labels describe the mount; the value is always 1."
        metric = GaugeMetricFamily("ckptfs_info", text, labels=list(labels))
        metric.add_metric(list(labels.values()), 1.0)
        return metric

    def _arena(self, durable: StoreStatus | None, cluster: ClusterStatus | None) -> dict[str, int]:
        arena = self._vfs.arena
        space, inos = arena.space(), self._vfs.open_files.writing_inodes()
        writing = sum(map(arena.allocated_bytes, inos))
        closed = max(0, space.used_bytes - writing)
        by_state = {"writing": writing, "reserved": space.reserved_bytes, "free": space.free_bytes}
        if durable is not None:
            unsafe = min(durable["pending_bytes"], closed)
        elif cluster is not None:
            unsafe = min(cluster["under_replicated_bytes"], closed)
        else:
            return by_state | {"local": closed}
        return by_state | {"unsafe": unsafe, "safe": closed - unsafe}


def _run_metrics(runs: list[RunReport], *, has_store: bool) -> Iterator[Metric]:
    """Yields the metrics of *runs*, the most endangered first. A group has the saves of its first run."""
    groups: dict[tuple[str, str], list[RunReport]] = {}
    for run in runs:
        labels = HIDDEN_RUNS if run.run == HIDDEN else run.run, run.user
        has_room = labels in groups or len(groups) < MAX_RUNS
        groups.setdefault(labels if has_room else (OTHER_RUNS, ""), []).append(run)
    text = "Time of the newest save of a run, the newest safe one (it survives a node) and the durable one; 0: none."
    names = ["run", "user"]
    times = GaugeMetricFamily("ckptfs_run_save_timestamp_seconds", text, labels=[*names, "save"])
    text = "RAM of the files of a run, on all nodes."
    memory = GaugeMetricFamily("ckptfs_run_memory_bytes", text, labels=names)
    text = "Bytes of a run not yet uploaded to the store, without those that rules exclude."
    pending = GaugeMetricFamily("ckptfs_run_undurable_bytes", text, labels=names)
    for labels, group in groups.items():
        saves = {"newest": group[0].newest, "safe": group[0].survives_node}
        for kind, save in (saves | {"durable": group[0].in_store} if has_store else saves).items():
            times.add_metric([*labels, kind], save.saved_ns / 1e9 if save else 0)
        memory.add_metric(labels, sum(run.memory_bytes or 0 for run in group))
        pending.add_metric(labels, sum(run.pending_bytes for run in group))
    yield from (times, memory, pending) if has_store else (times, memory)


def _store_requests(store: MeteredStore) -> Iterator[Metric]:
    yield from _metrics(
        _STORE,
        {
            "is_up": store.failing() is None,
            "sent_bytes": store.sent_bytes,
            "received_bytes": store.received_bytes,
        },
    )
    text = "Requests to the store by operation and outcome (ok, missing, changed, refused, failed)."
    requests = CounterMetricFamily("ckptfs_tier_requests", text, labels=["operation", "outcome"])
    for labels, count in sorted(store.calls.items()):
        requests.add_metric(labels, float(count))
    yield requests
    text = "Duration of requests to the store."
    yield _histograms("tier_request_seconds", text, store.seconds, "operation")
