# shellcheck shell=bash disable=SC2034
# Shared by the other scripts.
#   KUBE_CACHE  programs and images (written by prepare.sh)
#   KUBE_STATE  one running cluster; on ext4 or xfs, because containerd puts overlays there
HERE=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
export KUBE_CACHE=${KUBE_CACHE:?} KUBE_STATE=${KUBE_STATE:?}
KUBE_CACHE=$(realpath -m "$KUBE_CACHE") KUBE_STATE=$(realpath -m "$KUBE_STATE")
CONTROL=10.77.0.1 API=10.96.0.1
CLEAN_ENV=(env -i HOME="$KUBE_STATE" PATH="$KUBE_CACHE/tools/bin:/usr/sbin:/usr/bin" AWS_EC2_METADATA_DISABLED=true
    KUBE_CACHE="$KUBE_CACHE" KUBE_STATE="$KUBE_STATE" KUBECONFIG="$KUBE_STATE/pki/admin.conf")

wait_for() { # SECONDS COMMAND...
    local until=$((SECONDS + $1))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < until)) || { echo "timed out: ${*:2}" >&2; return 1; }
        sleep 0.5
    done
}

child_of() { tr -d ' ' <"/proc/$1/task/$1/children"; }

enter_child_cgroup() { # NAME: moves this shell one level down in every hierarchy, and prints the new directories
    local controller path parent
    while IFS=: read -r _ controller path; do
        controller=${controller#name=}
        parent=/sys/fs/cgroup/${controller:-unified}${path%/}
        mkdir "$parent/$1"
        echo "$parent/$1"
        if [[ $controller == cpuset ]]; then
            cat "$parent/cpuset.cpus" >"$parent/$1/cpuset.cpus"
            cat "$parent/cpuset.mems" >"$parent/$1/cpuset.mems"
        fi
        echo 0 >"$parent/$1/cgroup.procs"
    done <<<"$(cat /proc/self/cgroup)"
}
