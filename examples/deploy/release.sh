#!/usr/bin/env bash
# Builds a release for any Linux with glibc 2.17 or later and the architecture of this machine:
#
#     ./examples/deploy/release.sh
#
#   dist/ckptfs-VERSION-ARCHITECTURE.tar.gz   the command with its own Python, libfuse and etcd; runs from any directory
#   dist/ckptfs_*.deb, dist/ckptfs-*.rpm      the same, with the systemd unit, the mount helpers and shell completion
#   dist/wheels                               ckptfs alone, for pip
#   dist/SHA256SUMS
#
# Replaces these files. Needs a network, micromamba, gcc and binutils; for the packages, dpkg-deb and rpmbuild. As
# root, installs missing tools with apt. The libraries from PyPI have the versions of requirements-test.lock.
set -euo pipefail
shopt -s inherit_errexit 2>/dev/null || true # bash 4.4

say() { printf -- '-- %3d s  %s\n' "$SECONDS" "$*"; }
die() { printf 'release.sh: %s\n' "$*" >&2; exit 1; }
has() { command -v "$1" >/dev/null; }

case ${1:-} in
    '') ;;
    -h | --help) exec sed -n '2,/^set /s/^# \?//p' "${BASH_SOURCE[0]}" ;;
    *) die "unknown argument '$1'; see --help" ;;
esac

cd "$(dirname "${BASH_SOURCE[0]}")/../.."
umask 022
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
glibc=2.17 wheel_platform=manylinux2014_$(uname -m)
python=3.15 libfuse=libfuse3=3.18
micromamba=${MAMBA_EXE:-micromamba}
prefix=/usr/lib/ckptfs
summary="filesystem for training checkpoints"
description=" ckptfs saves at the speed of RAM, and copies each file to another node and to
 S3 or a directory, so that a job can resume when its node dies."

install_build_tools() {
    has "$micromamba" || die "micromamba is not in PATH; install it, which needs no root: https://mamba.readthedocs.io"
    if [[ $EUID == 0 ]] && has apt-get && ! { has cc && has objdump && has rpmbuild; }; then
        say "installing gcc, binutils and rpm"
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive quietly apt-get install -y --no-install-recommends gcc libc6-dev binutils rpm
    fi
    has objdump || die "objdump is not in PATH; install binutils"
    has "${CC:-cc}" || die "${CC:-cc} is not in PATH; install gcc"
}

# Runs a command, and shows its output only if it fails.
quietly() {
    "$@" >"$work/log" 2>&1 || { cat "$work/log" >&2; die "this step has failed, see above"; }
}

conda_python() { "$work/conda/bin/python" -I "$@"; }

download_programs() {
    local create=("$micromamba" create -y --no-pyc --override-channels -c conda-forge) machine
    machine=$(uname -m)
    export CONDA_OVERRIDE_GLIBC=$glibc
    # OpenSSL reads its configuration below the prefix. Any user of a node could create a temporary directory again.
    quietly "${create[@]}" -p "$work/conda" --relocate-prefix $prefix "python=$python" $libfuse etcd=3.4.16 pip
    quietly "${create[@]}" -p "$work/headers" $libfuse pkg-config "sysroot_linux-${machine#x86_}=$glibc"
}

# PyPI has only its source. The sysroot replaces this machine's glibc. Python's own LDSHARED would add an absolute RPATH.
build_pyfuse3() {
    local sysroot=("$work"/headers/*/sysroot)
    local compiler="${CC:-cc} --sysroot=${sysroot[0]}"
    CC=$compiler LDSHARED="$compiler -shared -L${sysroot[0]}/usr/lib64" PATH=$work/headers/bin:$PATH \
        PKG_CONFIG_PATH=$work/headers/lib/pkgconfig \
        quietly conda_python -m pip wheel --no-deps --no-cache-dir -c requirements-test.lock -w "$work" pyfuse3
}

install_libraries() {
    local install=(conda_python -m pip install --no-compile --target "$tree/lib/python$python/site-packages")
    mkdir "$work/source" # a build in the checkout would include stale files of earlier builds
    cp -r pyproject.toml setup.py README.md LICENSE fs replicator mount "$work/source"
    quietly conda_python "$work/source/fs/fuse/library.py" # pip would go on after a warning, or without the library
    quietly conda_python -m pip wheel --no-deps -C "--build-option=--plat-name=$wheel_platform" -w "$dist/wheels" "$work/source"
    quietly "${install[@]}" --no-deps "$dist"/wheels/*.whl "$work"/pyfuse3-*.whl
    quietly ls "$tree/lib/python$python/site-packages/ckptfs/fs/fuse/libckptfs-direct.so"
    conda_python -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["dependencies"], sep="\n")' \
        <pyproject.toml | grep -v ^pyfuse3 >"$work/requirements"
    quietly "${install[@]}" --platform "$wheel_platform" --only-binary :all: -c requirements-test.lock -r "$work/requirements"
}

build_archive() {
    mkdir "$tree/share"
    cp examples/deploy/systemd/ckpt.toml "$dist"/wheels/*.whl "$tree/share"
    install examples/deploy/demo.sh "$tree/demo"
    # Python cannot save compiled modules in a read-only directory. With hashes, they stay valid in a copy.
    quietly conda_python -m compileall -q --invalidation-mode checked-hash -s "$tree" -p $prefix "$tree/lib"
    chmod -R u+w,go=u-w "$tree"
    cp -a "$tree" "$work/installed" # the packages are on a local disk, and keep the usual layout
    quietly conda_python examples/deploy/packed_modules.py "$tree"
    quietly "$tree/bin/ckptfs" --version
    tar -C "$work" --owner 0 --group 0 -czf "$dist/$archive" ckptfs
}

# Creates the files of both packages in $root, and their scripts in $scripts.
arrange_package() {
    local share=$root/usr/share
    mkdir -p "$root"/{etc/ckptfs,usr/{bin,sbin,lib/systemd/system}} "$scripts" \
        "$share"/{doc/ckptfs,bash-completion/completions,fish/vendor_completions.d}
    mv "$work/installed" "$root$prefix"
    mv "$root$prefix/share" "$share/ckptfs"
    mv "$root$prefix/LICENSES" "$share/doc/ckptfs/copyright"
    ln -s "$prefix/bin/ckptfs" "$root/usr/bin"
    ln -s "$prefix"/libexec/{mount,umount}.fuse.ckptfs "$root/usr/sbin"
    sed 's,=/usr/local/bin/ckptfs,=/usr/bin/ckptfs,' examples/deploy/systemd/ckptfs@.service \
        >"$root/usr/lib/systemd/system/ckptfs@.service"
    "$tree/bin/ckptfs" completion bash >"$share/bash-completion/completions/ckptfs"
    "$tree/bin/ckptfs" completion fish >"$share/fish/vendor_completions.d/ckptfs.fish"
    "$tree/bin/ckptfs" completion zsh >"$work/_ckptfs"
    install -t "$scripts" examples/deploy/debian/{preinst,postinst,prerm,postrm}
    sed -i "s,@VERSION@,$deb_version,; s,@PYTHON@,$python," "$scripts"/*
}

build_deb() {
    local deb=$work/deb
    cp -al "$root" "$deb"
    cp -r "$scripts" "$deb/DEBIAN"
    install -Dm 644 "$work/_ckptfs" "$deb/usr/share/zsh/vendor-completions/_ckptfs"
    install -Dm 644 examples/deploy/systemd/needrestart.conf "$deb/etc/needrestart/conf.d/ckptfs.conf"
    echo /etc/needrestart/conf.d/ckptfs.conf >"$deb/DEBIAN/conffiles"
    (cd "$deb" && find usr -type f -exec md5sum {} + >DEBIAN/md5sums)
    # apt does not autoremove a suggested package. Our etcd could not read the data of a newer one.
    cat >"$deb/DEBIAN/control" <<CONTROL
Package: ckptfs
Version: $deb_version
Architecture: $(dpkg --print-architecture)
Maintainer: The ckptfs project
Section: utils
Priority: optional
Installed-Size: $(du -sk "$deb" | cut -f 1)
Depends: fuse3, libc6 (>= $glibc)
Recommends: e2fsprogs
Suggests: etcd-server
Description: $summary
$description
CONTROL
    quietly dpkg-deb --root-owner-group -Zgzip -z3 --build "$deb" "$dist"
}

# Its scripts are those of the .deb. rpm passes them the number of versions that are installed afterwards.
build_rpm() {
    cat >"$work/ckptfs.spec" <<SPEC
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w3.gzdio
Name: ckptfs
Version: $version
Release: 1
Summary: $summary
License: Apache-2.0
AutoReqProv: no
Requires: fuse3, glibc >= $glibc
%description
$description
%install
cp -al "$root/." "%{buildroot}"
install -Dm 644 "$work/_ckptfs" "%{buildroot}/usr/share/zsh/site-functions/_ckptfs"
%pre -p /bin/bash
$(sed s/%/%%/g "$scripts/preinst")
%post -p /bin/bash
if [[ \$1 == 1 ]]; then set -- configure; else set -- configure 0; fi
$(sed s/%/%%/g "$scripts/postinst")
%preun -p /bin/bash
if [[ \$1 == 0 ]]; then set -- remove; else exit 0; fi
$(sed s/%/%%/g "$scripts/prerm")
%postun -p /bin/bash
if [[ \$1 == 0 ]]; then set -- remove; else exit 0; fi
$(sed s/%/%%/g "$scripts/postrm")
%files
%dir /etc/ckptfs
$prefix
/usr/bin/ckptfs
/usr/sbin/mount.fuse.ckptfs
/usr/sbin/umount.fuse.ckptfs
/usr/lib/systemd/system/ckptfs@.service
/usr/share/ckptfs
/usr/share/doc/ckptfs
/usr/share/bash-completion/completions/ckptfs
/usr/share/fish/vendor_completions.d/ckptfs.fish
/usr/share/zsh/site-functions/_ckptfs
SPEC
    quietly rpmbuild -bb --define "_topdir $work/rpm" --dbpath "$work/rpm/db" "$work/ckptfs.spec"
    mv "$work"/rpm/RPMS/*/*.rpm "$dist"
}

version=$(sed -n 's/^VERSION = "\([^"]*\)".*/\1/p' mount/__init__.py)
[[ ${GITHUB_REF:-} != refs/tags/v* || $GITHUB_REF == "refs/tags/v$version" ]] ||
    die "the tag ${GITHUB_REF##*/} is not version $version of mount/__init__.py; correct one of them"
if ! mkdir -p dist 2>/dev/null || [[ ! -w dist ]]; then die "cannot write to $PWD/dist; build in a copy that you own"; fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
dist=$work/dist tree=$work/ckptfs root=$work/root scripts=$work/scripts
archive=ckptfs-$version-$(uname -m).tar.gz deb_version=$version+glibc$glibc

install_build_tools
say "1/6 downloading Python, libfuse and etcd from conda-forge"
download_programs
say "2/6 installing ckptfs, and its libraries from PyPI"
build_pyfuse3
install_libraries
say "3/6 checking that each binary runs with glibc $glibc"
quietly conda_python examples/deploy/bundle.py "$tree" $glibc
say "4/6 building the archive"
build_archive
arrange_package
say "5/6 building the .deb"
if has dpkg-deb; then build_deb; else say "    left out: dpkg-deb is not in PATH"; fi
say "6/6 building the .rpm"
if has rpmbuild; then build_rpm; else say "    left out: rpmbuild is not in PATH"; fi
(cd "$dist" && sha256sum -- ckptfs* wheels/* >SHA256SUMS)
rm -rf dist/{ckptfs_*.deb,ckptfs-*.rpm,ckptfs-*-"$(uname -m)".tar.gz,wheels,sources}
mv "$dist"/* dist
say "done; to install DIRECTORY/ckptfs/bin/ckptfs: tar -C DIRECTORY -xf $PWD/dist/$archive"
