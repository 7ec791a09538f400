#!/usr/bin/env bash
# prepare.sh CHECKOUT RELEASE: installs Kubernetes into KUBE_CACHE, and builds the images of the checkout and of the
# commit RELEASE. A second run rebuilds only the former.
# Needs micromamba, the tests' environment in PATH, and Debian 12's containerd runc containernetworking-plugins debootstrap libfuse3-dev.
set -euo pipefail
source "$(dirname "$0")/common.sh"
checkout=$(realpath "$1")
mkdir -p "$KUBE_CACHE"
cd "$KUBE_CACHE"

command -v micromamba >/dev/null || { echo "install micromamba: Kubernetes and Python come from conda-forge" >&2; exit 1; }
[[ -d tools ]] || micromamba create -qy -p "$PWD/tools" -c conda-forge kubernetes-{server,node,client}="${KUBE_VERSION:-1.34}" etcd kubernetes-helm
for major in 3 4; do
    [[ -d helm$major ]] || micromamba create -qy -p "$PWD/helm$major" -c conda-forge "kubernetes-helm=$major"
done
if [[ ! -f base.tar ]]; then
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Release: bookworm' 'Origin: Debian' | sed -n 1p)
    unshare --mount debootstrap --variant=minbase --include=e2fsprogs,fuse3,openssl bookworm base "$mirror" >debootstrap.log
    # the etcd of the Dockerfile
    suite=$(sed -n 's/^FROM debian:\([a-z]*\)-slim AS etcd$/\1/p' "$checkout/examples/deploy/Dockerfile")
    CKPTFS_TEST_PLATFORMS=$PWD PYTHONPATH=$checkout python3 -c 'import sys; from tests.deploy.platforms.downloads import CACHE, debian
debian(CACHE / "etcd", *sys.argv[1:], "etcd-server", only="etcd-*")' "$suite" "$(dpkg --print-architecture)"
    cp etcd/usr/bin/etcd base/usr/bin/
    rm -rf base/var/cache/apt base/var/lib/apt base/etc/apt base/usr/share/{doc,man,locale,info}
    tar -C base --exclude './dev/*' -cf base.tar .
fi
echo 'int main(void) { signal(SIGTERM, _exit); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }' |
    gcc -static -Os -include signal.h -include unistd.h -x c -o pause -
tar -cf pause.tar pause
tar -C tools --transform 's,^,usr/,' -chf etcd.tar bin/etcd

conda_python() { # VERSION: prints the directory of a Python that runs at any path
    [[ -d python$1 ]] || micromamba create -qy -p "$PWD/python$1" -c conda-forge "python=$1" pip >&2
    echo "python$1"
}
# Jobs take torch from the tests' environment, so they need its version of Python.
python=$(conda_python "$(<"$checkout/.python-version")")
ln -sfn "$python" job-python
tar -C "$python" --transform 's,^\.,opt/job-python,S' -cf job.tar .

build_layer() { # NAME: the same contents and version of Python as the Dockerfile in the directory `source`
    python=$(conda_python "$(sed -n 's/^FROM python:\([0-9.]*\)-.* AS build$/\1/p' source/examples/deploy/Dockerfile)")
    rm -rf base/wheels/ckptfs-* base/opt/*
    cp -a "$python" base/opt/python
    "$python/bin/python3" -m pip wheel -q -w base/wheels -f base/wheels './source[csi]'
    env -i PATH=/usr/sbin:/usr/bin chroot base sh -ec '/opt/python/bin/python3 -m venv /opt/ckptfs
        /opt/ckptfs/bin/pip install -q --no-index -f /wheels "ckptfs[csi]"'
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
