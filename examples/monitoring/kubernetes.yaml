# For the Prometheus operator; docs/operations.md explains how to load it.
# Generated from alerts.yaml by make_kubernetes.py: do not edit.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ckptfs
  namespace: ckptfs
spec:
  selector:
    matchLabels: {app: ckptfs}
  # The alerts select job="ckptfs", which is the value of the pods' label "app".
  jobLabel: app
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # Alerts and the dashboard show the name of the node instead of the address of the pod.
        - sourceLabels: [__meta_kubernetes_pod_node_name, __meta_kubernetes_pod_container_port_number]
          separator: ":"
          targetLabel: instance
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: ckptfs
  namespace: ckptfs
spec:
  groups:
    - name: ckptfs-kubernetes
      rules:
        # CkptfsMountGone cannot detect a pod that does not exist. This alert can; it needs kube-state-metrics.
        - alert: CkptfsPodMissing
          expr: >-
            kube_daemonset_status_desired_number_scheduled{namespace="ckptfs", daemonset=~"ckptfs(-group-.*)?"}
            - kube_daemonset_status_number_ready{namespace="ckptfs", daemonset=~"ckptfs(-group-.*)?"} > 0
          for: 10m
          labels: {severity: critical}
          annotations:
            summary: "{{ $value }} nodes have no running ckptfs pod"
            action: "run `kubectl -n ckptfs get pods -o wide`, then `kubectl -n ckptfs describe pod POD` for the reason"
    - name: ckptfs-data
      rules:
        - alert: CkptfsFilesLost
          expr: max by (job) (ckptfs_lost_files) > 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "{{ $value }} files are lost: no live node has them"
            action: "run `ckptfs nodes MOUNTPOINT` to list them; bring back the node that had them without a reboot, since its RAM may still hold them"
        - alert: CkptfsTierRefuses
          expr: ckptfs_tier_alarms > 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "the store refuses {{ $value }} objects from {{ $labels.instance }}"
            action: "run `ckptfs status MOUNTPOINT` for the reason; check the credentials, the bucket policy and the bucket name"
        - alert: CkptfsUndurableForLong
          expr: ckptfs_undurable_oldest_seconds > 3600
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.instance }} has a change that has not been uploaded for {{ $value | humanizeDuration }}"
            action: "run `ckptfs unsaved MOUNTPOINT` for the files and reasons; raise this threshold if your rules allow longer"
        - alert: CkptfsRunNotDurable
          expr: >-
            time() - max by (job, run, user) (ckptfs_run_save_timestamp_seconds{save="durable"}) > 3600
            and max by (job, run, user) (ckptfs_run_save_timestamp_seconds{save="newest"})
            > max by (job, run, user) (ckptfs_run_save_timestamp_seconds{save="durable"})
            and max by (job, run, user) (ckptfs_run_undurable_bytes) > 0
          for: 30m
          labels: {severity: warning}
          annotations:
            summary: "the store has no save of the last hour of run {{ $labels.run }} of {{ $labels.user }}, although it has saved since"
            action: "run `ckptfs status MOUNTPOINT/RUN` for the reason; raise this threshold if your rules allow longer"
        - alert: CkptfsUnderReplicated
          expr: max by (job) (ckptfs_under_replicated_files) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "{{ $value }} files have fewer replicas than configured"
            action: "run `ckptfs nodes MOUNTPOINT` to see whether a node is missing or full"
        - alert: CkptfsRecovered
          expr: time() - max by (job) (ckptfs_last_recovery_timestamp_seconds) < 3600
          labels: {severity: warning}
          annotations:
            summary: "after a loss, a job resumes from an earlier checkpoint"
            action: "run `ckptfs status MOUNTPOINT` to see which checkpoint came back and which were moved to .ckptfs-aside; these are deleted after a day, once the job has saved again"
        - alert: CkptfsSafeCheckpointFreed
          expr: ckptfs_missing_ram_bytes > 0
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.instance }} lacked {{ $value | humanize1024 }}B of RAM, and freed a checkpoint before a newer one was safe"
            action: "mount with a larger --size (docs/sizing.md), or save less often"
        - alert: CkptfsDamagedFiles
          expr: ckptfs_damaged_files > 0
          for: 10m
          labels: {severity: critical}
          annotations:
            summary: "{{ $value }} files on {{ $labels.instance }} are corrupted in RAM and could not be repaired"
            action: "run `ckptfs status MOUNTPOINT` to list them; check the node's memory (EDAC, mcelog)"
        - alert: CkptfsChecksumFailures
          expr: increase(ckptfs_checksum_failures_total[1h]) > 0
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.instance }} found corrupted data in RAM"
            action: "ckptfs repairs it if another copy exists; check the node's memory (EDAC, mcelog), and drain the node if this happens again"
        - alert: CkptfsConflicts
          expr: increase(ckptfs_conflicts_total[1h]) > 0
          labels: {severity: warning}
          annotations:
            summary: "{{ $value | printf `%.0f` }} names were given to different files during an etcd outage"
            action: "the newer file kept the name, and the log names each conflict; a file that conflicts with a directory is now NAME~NODE (docs/troubleshooting.md)"
        - alert: CkptfsWrongAnswers
          expr: increase(ckptfs_wrong_answers_total[1h]) > 0
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.instance }} received corrupt data from the store or another node"
            action: "no application received it; find the object in the log of the mount, and check it with `ckptfs verify PATH --from durable`"
    - name: ckptfs-service
      rules:
        - alert: CkptfsMountGone
          expr: up{job="ckptfs"} == 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "the mount on {{ $labels.instance }} does not answer; its other metrics are out of date"
            action: "run `ckptfs status` on that node; if the mount is dead, `ckptfs mount MOUNTPOINT` restores it with its files"
        - alert: CkptfsNotScraped
          expr: absent(up{job="ckptfs"})
          for: 10m
          labels: {severity: critical}
          annotations:
            summary: "Prometheus scrapes no ckptfs mount, so no other ckptfs alert can fire"
            action: "name the scrape job ckptfs (docs/operations.md); remove these alerts if you no longer use ckptfs"
        - alert: CkptfsEtcdUnreachable
          expr: ckptfs_etcd_up == 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.instance }} cannot reach etcd, so its calls wait"
            action: "check etcd; no data is lost, and the calls go on when etcd is back"
        - alert: CkptfsTierFailing
          expr: sum by (instance) (rate(ckptfs_tier_requests_total{outcome="failed"}[5m])) > 0.1 * sum by (instance) (rate(ckptfs_tier_requests_total[5m]))
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "more than 10% of the requests from {{ $labels.instance }} to the store fail"
            action: "run `ckptfs status MOUNTPOINT` for the error; ckptfs retries until the requests succeed"
        - alert: CkptfsTierUnreachable
          expr: ckptfs_tier_up == 0
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.instance }} cannot reach the store"
            action: "run `ckptfs status MOUNTPOINT` for the error; saving still works, but files that are only in the store cannot be read"
        - alert: CkptfsNoPublishingNode
          expr: max by (job) (ckptfs_publishing_node) == 0 and max by (job) (ckptfs_undurable_changes) > 0
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: "no node uploads files to the store"
            action: "run `ckptfs nodes MOUNTPOINT`, and read the logs of the nodes"
        - alert: CkptfsDiskFails
          expr: ckptfs_disk_up == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "the local disk of {{ $labels.instance }} gets no new files, so checkpoints must fit into RAM"
            action: "run `ckptfs status MOUNTPOINT` for the reason; repair the disk, or drain the node"
        - alert: CkptfsFull
          expr: ckptfs_waiting_for_room > 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "the cache of {{ $labels.instance }} is full, and {{ $value }} requests are blocked"
            action: "delete old checkpoints, or remount with a larger --size; `ckptfs unsaved MOUNTPOINT` lists files that cannot be evicted"
        - alert: CkptfsAlmostFull
          expr: (ckptfs_arena_bytes{state="free"} < on (instance) group_left () (0.03 * ckptfs_arena_size_bytes)) and on (instance) (ckptfs_arena_bytes{state=~"unsafe|local"} > 0)
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "the cache of {{ $labels.instance }} is almost full, and some files cannot be evicted"
            action: "delete old checkpoints, or remount with a larger --size; `ckptfs unsaved MOUNTPOINT` lists files that are not uploaded yet"
        - alert: CkptfsOperationsFail
          expr: increase(ckptfs_operation_errors_total[5m]) > 0
          labels: {severity: warning}
          annotations:
            summary: "applications on {{ $labels.instance }} get {{ $labels.errno }}"
            action: "find the path in the log of the mount, or follow failures live with `ckptfs access-log MOUNTPOINT`"
        - alert: CkptfsWorkerRestarts
          expr: increase(ckptfs_worker_restarts_total[15m]) > 3
          labels: {severity: warning}
          annotations:
            summary: "the ckptfs worker on {{ $labels.instance }} was replaced {{ $value | printf `%.0f` }} times in 15 minutes"
            action: "read the log of the mount for the reason"
        - alert: CkptfsPlainLane
          expr: ckptfs_passthrough == 0
          for: 10m
          labels: {severity: info}
          annotations:
            summary: "{{ $labels.instance }} works without passthrough, which makes reads and writes slower"
            action: "run `ckptfs doctor` to see what passthrough needs"
