#!/usr/bin/env bash
# First process of node N (started by control.sh): a root directory of its own, containerd, kubelet.
set -euo pipefail
source "$(dirname "$0")/common.sh"
[[ $$ == 1 ]] || { echo "run up.sh" >&2; exit 1; }
n=$1 root=$KUBE_STATE/node-$1 address=10.77.0.$((10 + $1))
mkdir "$root"
hostname "node-$n"

wait_for 30 ip link set eth0 up
ip link set lo up
ip addr add "$address/24" dev eth0
ip route add $API via $CONTROL
for other in {1..9}; do
    ((other == n)) || ip route add "10.77.$other.0/24" via "10.77.0.$((10 + other))"
done
echo 1 >/proc/sys/net/ipv4/ip_forward # of this network namespace

# Of the machine's files, the node sees only /usr, the cache and the Python packages of the tests, all read-only.
mount --bind "$root" "$root"
cd "$root"
mkdir -p usr cache packages proc sys dev run tmp mnt old var/log etc/{kube,cni/net.d,containerd}
ln -s usr/{bin,sbin,lib,lib64} .
ln -s /run var/run
mount --bind -o ro /usr usr
mount --bind -o ro "$KUBE_CACHE" cache
mount --bind -o ro "$KUBE_CACHE/packages" packages
mount -t tmpfs -o mode=755 run run
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/{null,zero,full,random,urandom,tty,fuse} dev/
ln -s /proc/self/fd dev/fd
ln -s null dev/kmsg
cp -a /etc/alternatives etc/
cp /etc/os-release etc/
cp "$KUBE_STATE"/pki/{ca.pem,"node-$n".*} etc/kube/
echo root:x:0:0::/:/bin/sh >etc/passwd
echo "127.0.0.1 localhost" >etc/hosts
echo "nameserver $CONTROL" >etc/resolv.conf
printf '%032d\n' "$n" >etc/machine-id

mount -t sysfs sys sys
mount -o remount,bind,ro "$root/sys"
mount -t tmpfs cgroups sys/fs/cgroup
# shellcheck disable=SC2013
for controller in $(cut -d: -f2 /proc/self/cgroup); do # in this cgroup namespace, the node's cgroup is the root
    [[ $controller == name=* ]] && options=none,$controller || options=$controller
    mount --mkdir -t cgroup -o "$options" cgroup "sys/fs/cgroup/${controller#name=}"
done

# The kubelet starts only if it reads these values. It gets them from plain files; the machine's values stay as they are.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=etc/kube/$(basename "${setting%=*}")
    echo "${setting#*=}" >"$file"
    mount --bind -o ro "$file" "proc/sys/${setting%=*}"
done
# The node and its containers see the RAM of a training node, so that the chart's default request fits.
sed "s/^MemTotal:.*/MemTotal: $((128 << 20)) kB/" /proc/meminfo >etc/kube/meminfo
mount --bind -o ro etc/kube/meminfo proc/meminfo
ctr oci spec | jq 'del(.process.rlimits) | .mounts += [{destination: "/proc/meminfo", source: "/etc/kube/meminfo",
    type: "bind", options: ["bind", "ro"]}]' >etc/kube/container.json

cat >etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "isGateway": true,
 "ipam": {"type": "host-local", "subnet": "10.77.$n.0/24", "routes": [{"dst": "10.77.0.0/16"}, {"dst": "$API/32"}]}}]}
END
cat >etc/containerd/config.toml <<END
version = 2
disabled_plugins = ["io.containerd.snapshotter.v1.aufs"] # it would run modprobe
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true # never ask for a lower score, which needs CAP_SYS_RESOURCE
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/etc/cni/net.d"}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "/etc/kube/container.json"
END
cat >etc/kube/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: /etc/kube/ca.pem}}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: [$CONTROL]
clusterDomain: cluster.local
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
protectKernelDefaults: true
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
makeIPTablesUtilChains: false
volumePluginDir: /var/lib/flex
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
END

pivot_root . old
cd /
umount -l /old
mount --make-rshared / # for mountPropagation
export PATH=/usr/sbin:/usr/bin HOME=/
containerd >/var/log/containerd 2>&1 &
wait_for 60 ctr version
ctr -n k8s.io images import /cache/images.tar
/cache/tools/bin/kubelet --config /etc/kube/kubelet.yaml --kubeconfig "/etc/kube/node-$n.conf" --node-ip "$address" "${@:2}" &
wait
