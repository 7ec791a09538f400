#!/usr/bin/env bash
# Runs a cluster of three nodes on one machine, as root: saves a file on one node, kills this node, loads it on another.
#
#     sudo examples/three_nodes.sh
#
# Installs missing packages, starts its own etcd, and mounts the nodes below /mnt. Always stops and unmounts everything
# at the end, also after an error. Uses the same virtual environments as quickstart.sh.
#
#   THREE_NODES_SIZE   memory for files on each node (default: 1GiB)
set -euo pipefail

# shellcheck source=environment.sh
source "$(dirname "${BASH_SOURCE[0]}")/environment.sh"
install_packages etcd-server etcd-client openssl
size=${THREE_NODES_SIZE:-1GiB}

mkdir -p /mnt
base=$(mktemp -d /mnt/ckptfs-nodes-XXXXXX)
etcd_pid=
clean_up() {
    local status=$? name
    for name in a b c; do
        "$ckptfs" umount "three-$$-$name" --force --discard >/dev/null 2>&1 || true
        umount -l "$base/$name" 2>/dev/null || true
    done
    if [[ -n $etcd_pid ]]; then
        kill "$etcd_pid" 2>/dev/null || true
        wait "$etcd_pid" 2>/dev/null || true
    fi
    rm -rf "$base/etcd" "$base/certs" "$base/log"
    rmdir "$base"/[abc] "$base" 2>/dev/null || true
    exit "$status"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP

# --- Certificates, etcd, three nodes -----------------------------------------------------------------------------

free_port() {
    "$ckptfs_python" -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}
ckptfs_python=$daemon_venv/bin/python
client_port=$(free_port)
peer_port=$(free_port)

say "ckptfs certs: certificates for the nodes and for etcd"
"$ckptfs" certs "$base/certs" --node a --node b --node c --node 127.0.0.1
tls=$base/certs/127.0.0.1

say "etcd on 127.0.0.1:$client_port, for clients with a certificate"
etcd --data-dir "$base/etcd" --log-level error \
    --listen-client-urls "https://127.0.0.1:$client_port" --advertise-client-urls "https://127.0.0.1:$client_port" \
    --client-cert-auth --trusted-ca-file "$tls/ca.pem" --cert-file "$tls/node.pem" --key-file "$tls/node.key" \
    --listen-peer-urls "https://127.0.0.1:$peer_port" --initial-advertise-peer-urls "https://127.0.0.1:$peer_port" \
    --peer-client-cert-auth --peer-trusted-ca-file "$tls/ca.pem" \
    --peer-cert-file "$tls/node.pem" --peer-key-file "$tls/node.key" \
    --initial-cluster "default=https://127.0.0.1:$peer_port" >"$base/log" 2>&1 &
etcd_pid=$!
for _ in {1..100}; do
    if ETCDCTL_API=3 etcdctl --endpoints "https://127.0.0.1:$client_port" --cacert "$tls/ca.pem" \
        --cert "$tls/node.pem" --key "$tls/node.key" endpoint health >/dev/null 2>&1; then break; fi
    kill -0 "$etcd_pid" 2>/dev/null || die "etcd did not start: $(tail -n 3 "$base/log")"
    sleep 0.1
done

for name in a b c; do
    mkdir "$base/$name"
    say "ckptfs mount .../$name --cluster etcds://127.0.0.1:$client_port --node $name --domain rack=r-$name"
    "$ckptfs" mount "$base/$name" --size "$size" --name "three-$$-$name" --tls "$base/certs/$name" \
        --cluster "etcds://127.0.0.1:$client_port/example" --node "$name" --domain "rack=r-$name"
done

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
pids=$("$ckptfs" status "$base/a" --json | sed -n 's/.*"\(supervisor\|worker\)_pid": *\([0-9]*\).*/\2/p')
# shellcheck disable=SC2086
kill -KILL $pids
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
for _ in {1..300}; do
    members=$("$ckptfs" nodes "$base/b")
    if ! grep -q '^ *a ' <<<"$members"; then break; fi
    sleep 0.1
done
"$ckptfs" wait "$base/b/model.pt" --until replicated --timeout 60s
"$ckptfs" nodes "$base/b"

say "done"
