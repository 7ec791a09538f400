#!/usr/bin/env bash
# Starts Kubernetes in namespaces and cgroups of its own. Run prepare.sh once before.
# Each line "NUMBER [OPTIONS OF THE KUBELET]" in the pipe KUBE_STATE/new-nodes starts a node, with a number from 1 to 9.
# The cluster has no route out, no interface to the machine and an empty environment. Killing its first process ends it.
set -euo pipefail
source "$(dirname "$0")/common.sh"
[[ -d /sys/fs/cgroup/memory ]] || { echo "these scripts support only cgroup v1" >&2; exit 1; }
mkdir "$KUBE_STATE" "$KUBE_STATE/log"
(
    enter_child_cgroup "kube-test-$$" >"$KUBE_STATE/cgroups"
    echo "${KUBE_MEMORY:-6G}" >"$(grep /memory/ "$KUBE_STATE/cgroups")/memory.limit_in_bytes"
    cpu=$(grep -E '/cpu(,cpuacct)?/' "$KUBE_STATE/cgroups")
    echo 8192 >"$cpu/cpu.shares"         # by default, the whole cluster would weigh as much as one process
    echo 100000 >"$cpu/cpu.cfs_quota_us" # at most one core
    echo $BASHPID >"$KUBE_STATE/pid"
    exec setsid "${CLEAN_ENV[@]}" unshare --net --mount --pid --uts --ipc --kill-child --mount-proc "$HERE/control.sh"
) </dev/null >"$KUBE_STATE/log/control" 2>&1 &
wait_for 240 test -e "$KUBE_STATE/ready" -o ! -d "/proc/$!" || true
[[ -e $KUBE_STATE/ready ]] || { tail "$KUBE_STATE/log/control" >&2; echo "see $KUBE_STATE/log, then run down.sh" >&2; exit 1; }
echo "the control plane is ready after $SECONDS s; try: $HERE/in.sh kubectl get nodes"
