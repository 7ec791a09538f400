#!/usr/bin/env bash
# prepare.sh CHECKOUT RELEASE: installs Kubernetes into KUBE_CACHE, and builds the images of the checkout and of the
# commit RELEASE. A second run rebuilds only the former.
# Needs micromamba, Python 3.11, and Debian 12's containerd runc containernetworking-plugins debootstrap libfuse3-dev.
set -euo pipefail
source "$(dirname "$0")/common.sh"
checkout=$(realpath "$1")
mkdir -p "$KUBE_CACHE"
cd "$KUBE_CACHE"

[[ -d tools && -d helm3 && -d helm4 ]] || command -v micromamba >/dev/null || { echo "install micromamba: Kubernetes comes from conda-forge" >&2; exit 1; }
[[ -d tools ]] || micromamba create -qy -p "$PWD/tools" -c conda-forge kubernetes-{server,node,client}="${KUBE_VERSION:-1.34}" etcd kubernetes-helm
for major in 3 4; do
    [[ -d helm$major ]] || micromamba create -qy -p "$PWD/helm$major" -c conda-forge "kubernetes-helm=$major"
done
if [[ ! -f base.tar ]]; then
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Release: bookworm' 'Origin: Debian' | sed -n 1p)
    unshare --mount debootstrap --variant=minbase --include=python3,e2fsprogs,etcd-server,fuse3,openssl bookworm base "$mirror" >debootstrap.log
    rm -rf base/var/cache/apt base/var/lib/apt base/etc/apt base/usr/share/{doc,man,locale,info}
    tar -C base --exclude './dev/*' -cf base.tar .
fi
echo 'int main(void) { signal(SIGTERM, _exit); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }' |
    gcc -static -Os -include signal.h -include unistd.h -x c -o pause -
tar -cf pause.tar pause
tar -C tools --transform 's,^,usr/,' -chf etcd.tar bin/etcd

build_layer() { # NAME: the same contents as examples/deploy/Dockerfile, on Debian's Python, from the directory `source`
    rm -rf base/wheels/ckptfs-*
    python3 -m pip wheel -q -w base/wheels -f base/wheels pip './source[csi]'
    # shellcheck disable=SC2016
    env -i PATH=/usr/sbin:/usr/bin chroot base sh -ec 'python3 -m venv --without-pip /opt/ckptfs
        set -- /wheels/pip-*.whl
        /opt/ckptfs/bin/python "$1/pip" install -q --no-index -f /wheels --force-reinstall --no-deps ckptfs
        /opt/ckptfs/bin/python "$1/pip" install -q --no-index -f /wheels "ckptfs[csi]"'
    cp source/examples/deploy/kubernetes/certificates.py base/opt/ckptfs/bin/
    tar -C base -cf "$1.tar" opt
}
contents=(pyproject.toml setup.py README.md LICENSE fs replicator mount examples/deploy)
if [[ ! -f $2.tar ]]; then
    rm -rf source && mkdir source
    git -C "$checkout" archive "$2" "${contents[@]}" | tar -xC source
    build_layer "$2"
fi
rm -rf source && mkdir source
tar -C "$checkout" -c "${contents[@]}" | tar -xC source
build_layer ckptfs
ln -sfn "$(python3 -c 'import importlib.util as u; print(u.find_spec("torch").origin.removesuffix("/torch/__init__.py"))')" packages
python3 "$HERE/images.py" "$2"
