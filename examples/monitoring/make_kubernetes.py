"""Generates kubernetes.yaml: a PrometheusRule with the rules of alerts.yaml, and a PodMonitor with matching labels.

python examples/monitoring/make_kubernetes.py
"""

import textwrap
from pathlib import Path

HERE = Path(__file__).parent
HEAD = """\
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
"""


def text() -> str:
    """Returns the contents of kubernetes.yaml."""
    _, groups = (HERE / "alerts.yaml").read_text().split("groups:\n")
    return HEAD + textwrap.indent(groups, "  ")


if __name__ == "__main__":
    (HERE / "kubernetes.yaml").write_text(text())
