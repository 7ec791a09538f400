#!/usr/bin/env bash
# Runs a cluster of three nodes on one machine, as root: saves a file on one node, kills this node, loads it on another.
#
#     sudo examples/three_nodes.sh
#
# Installs missing packages, and mounts the nodes below /mnt. Always stops and unmounts everything
# at the end, also after an error. Uses the same virtual environments as quickstart.sh.
#
#   THREE_NODES_SIZE   memory for files on each node (default: 1GiB)
set -euo pipefail

# shellcheck source=environment.sh
source "$(dirname "${BASH_SOURCE[0]}")/environment.sh"
install_packages etcd-server
size=${THREE_NODES_SIZE:-1GiB}

mkdir -p /mnt
base=$(mktemp -d /mnt/ckptfs-nodes-XXXXXX)
clean_up() {
    local status=$? name
    for name in a b c; do
        "$ckptfs" umount "three-$$-$name" --force --discard >/dev/null 2>&1 || true
        umount -l "$base/$name" 2>/dev/null || true
    done
    rm -rf "$base/token" "$base/state"
    rmdir "$base"/[abc] "$base" 2>/dev/null || true
    exit "$status"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

# --- Three nodes -------------------------------------------------------------------------------------------------

# On machines of their own, nodes need only --new-cluster or --join, and --token-file.
mount_node() {
    say "ckptfs mount .../$* --token-file .../token"
    mkdir "$base/$1"
    "$ckptfs" mount "$base/$1" "${@:2}" --token-file "$base/token" --size "$size" --name "three-$$-$1" \
        --node "$1" --domain "rack=r-$1" --state-dir "$base/state/$1" --listen 127.0.0.1 --port 0
}
mount_node a --new-cluster
mount_node b --join "$(address_of "$base/a")"
mount_node c --join "$(address_of "$base/a")"

# --- Save on a ---------------------------------------------------------------------------------------------------

say "torch.save on node a"
"$trainer" - "$base/a" <<'PY'
import os, sys, time
import torch

path = os.path.join(sys.argv[1], "model.pt")
state = {f"layer{n}": torch.full((5_000_000,), float(n)) for n in range(10)}
begin = time.perf_counter()
torch.save(state, path)
print(f"  saved model.pt, {os.path.getsize(path) / 2**20:.1f} MiB\n  took {time.perf_counter() - begin:.2f} s")
PY

say "nodes b and c see the file at once"
(cd "$base" && ls b/* c/*)

say "ckptfs wait --until replicated: another node has a copy in its RAM"
time "$ckptfs" wait "$base/a/model.pt" --until replicated --timeout 60s
"$ckptfs" ls "$base/a"

say "ckptfs whatif --lose a"
"$ckptfs" whatif "$base/a" --lose a

# --- Lose a ------------------------------------------------------------------------------------------------------

say "kill -9 of all ckptfs processes on node a"
pids=$(daemons_of "$base/a")
# shellcheck disable=SC2086
kill -STOP $pids && kill -KILL $pids
umount -l "$base/a"

say "torch.load on node c"
"$trainer" - "$base/c" <<'PY'
import os, sys, time
import torch

begin = time.perf_counter()
state = torch.load(os.path.join(sys.argv[1], "model.pt"), weights_only=True)
took = time.perf_counter() - begin
assert all(bool((state[f"layer{n}"] == n).all()) for n in range(10))
print(f"  every value is as it was saved\n  took {took:.2f} s")
PY

say "when the lease of node a expires, the other nodes create a new replica"
wait_for_death a "$base/b"
"$ckptfs" wait "$base/b/model.pt" --until replicated --timeout 60s
"$ckptfs" nodes "$base/b"

say "done"
