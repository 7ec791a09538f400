#!/usr/bin/env bash
# Kills a job during a save, and later its node. The unchanged job resumes. Works on a fresh Debian or Ubuntu, as root:
#
#     sudo examples/quickstart.sh [MOUNTPOINT]
#
# Installs missing packages. Starts three nodes on this machine, with a directory as the store.
# The job's node is mounted at MOUNTPOINT (default: a temporary directory below /mnt). Fails unless the job ends with
# the same loss as an undisturbed run. Always stops and removes everything at the end, also after an error.
#
#   QUICKSTART_DAEMON_VENV   virtual environment for ckptfs (default: .venv-quickstart in the repository)
#   QUICKSTART_TRAIN_VENV    virtual environment for torch, without ckptfs (default: .venv-train in the repository)
#   QUICKSTART_SIZE          memory for files on each node (default: 512MiB)
set -euo pipefail

# shellcheck source=environment.sh
source "$(dirname "${BASH_SOURCE[0]}")/environment.sh"
install_packages etcd-server
size=${QUICKSTART_SIZE:-512MiB}
export CKPTFS_LEASE_S=${CKPTFS_LEASE_S:-3} # a dead node is noticed sooner than by default

mkdir -p /mnt
base=$(mktemp -d /mnt/ckptfs-quickstart-XXXXXX)
mountpoint=$(realpath -m "${1:-$base/ckpt}")
made=
job_pid=

stop() {
    kill -KILL "$1" 2>/dev/null || true
    wait "$1" 2>/dev/null || true
}
discard_node() { "$ckptfs" umount "quickstart-$$-$1" --force --discard >/dev/null 2>&1; }
clean_up() {
    local status=$? name
    [[ -z $job_pid ]] || stop "$job_pid"
    for name in a b c d; do discard_node "$name" || true; done
    [[ -z $made ]] || rmdir "$made" || status=1
    rm -rf --one-file-system "$base" || status=1
    exit "$status"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP
[[ -d $mountpoint ]] || made=$mountpoint
mkdir -p "$mountpoint" "$base"/{b,c,store}

# --- Three nodes -------------------------------------------------------------------------------------------------

# On machines of their own, nodes need only --durable and --cluster auto.
mount_node() {
    "$ckptfs" mount "$2" --durable "file://$base/store" --cluster auto --size "$size" --name "quickstart-$$-$1" \
        --node "$1" --domain "rack=r-$1" --state-dir "$base/state-$1" --listen 127.0.0.1 --port 0
}
say "node a creates the cluster, and b and c join it"
mount_node a "$mountpoint"
mount_node b "$base/b"
mount_node c "$base/c"

# --- Lose the job, then the node ---------------------------------------------------------------------------------

# A plain job: torch.save to the final name, keep one checkpoint, load the highest number. One thread, for equal sums.
export OMP_NUM_THREADS=1
train=("$trainer" "$repo/examples/train.py" --in-place --keep 1 --every 10 --steps 90 --width 16384)
run=$mountpoint/run

say "for comparison: an undisturbed run on the local disk"
"${train[@]}" "$base/undisturbed" | tail -n 1 | tee "$base/undisturbed.out"

say "training on node a, until a first checkpoint is safe"
"${train[@]}" "$run" --steps 20
"$ckptfs" wait "$run" --timeout 60s
"$ckptfs" ls "$run"

# Starts the job, and freezes it while it has the file of step ${1}0 or a later one open.
train_until_save() {
    "${train[@]}" "$run" &
    job_pid=$!
    torn=$("$trainer" - "$job_pid" "$1" <<'PY'
import contextlib, glob, os, re, signal, sys, time

pid = int(sys.argv[1])


def open_checkpoint():
    for descriptor in glob.glob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(OSError):
            if match := re.search(rf"step-0000[{sys.argv[2]}-9]0\.pt$", os.readlink(descriptor)):
                return match[0]


while os.path.lexists(f"/proc/{pid}/fd/1"):
    if open_checkpoint():
        os.kill(pid, signal.SIGSTOP)
        time.sleep(0.05)
        if name := open_checkpoint():
            print(name)
            break
        os.kill(pid, signal.SIGCONT)
    time.sleep(0.0005)
PY
    )
    [[ -n $torn ]] || die "the job ended before a save could be interrupted"
}

say "training on"
train_until_save 3
say "the job is killed while it writes $torn"
stop "$job_pid"

say "the same command again"
daemons=$(daemons_of "$mountpoint")
train_until_save 6
say "node a dies with its memory while the job writes $torn"
# shellcheck disable=SC2086
kill -STOP $daemons && kill -KILL $daemons
stop "$job_pid"
job_pid=
discard_node a || die "cannot free the memory of node a"

# --- Resume ------------------------------------------------------------------------------------------------------

say "the new node d takes its place, and the cluster recovers"
mount_node d "$mountpoint"
wait_for_death a "$base/b"
"$ckptfs" latest "$run" # only to show it: the job would wait for the recovery by itself
"$ckptfs" status "$mountpoint" || true

say "the same command again, on node d"
"${train[@]}" "$run" | tee "$base/resumed.out"
grep -q '^resumed from' "$base/resumed.out" || die "the job started from scratch"
[[ $(tail -n 1 "$base/resumed.out") == "$(<"$base/undisturbed.out")" ]] || die "the loss differs from the undisturbed run"
say "the loss is exactly that of the undisturbed run"
"$ckptfs" wait "$run" --timeout 60s
"$ckptfs" ls "$run"

say "done"
