#!/usr/bin/env bash
# Sourced by quickstart.sh and three_nodes.sh. Creates missing virtual environments for ckptfs and torch.
#
#   QUICKSTART_DAEMON_VENV   virtual environment for ckptfs (default: .venv-quickstart in the repository)
#   QUICKSTART_TRAIN_VENV    virtual environment for torch, without ckptfs (default: .venv-train in the repository)

repo=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
daemon_venv=${QUICKSTART_DAEMON_VENV:-$repo/.venv-quickstart}
train_venv=${QUICKSTART_TRAIN_VENV:-$repo/.venv-train}
torch='torch==2.16.0'

say() { printf '\n== %s\n' "$*"; }
die() { printf '%s: %s\n' "$(basename "$0" .sh)" "$*" >&2; exit 1; }

[[ $EUID == 0 ]] || die "must run as root, because kernel passthrough requires it"
[[ -e /dev/fuse ]] || die "/dev/fuse is missing; try 'modprobe fuse' (in a container: --device /dev/fuse --cap-add SYS_ADMIN)"

install_packages() {
    if command -v apt-get >/dev/null && ! dpkg -s "$@" >/dev/null 2>&1; then
        say "installing $*"
        export DEBIAN_FRONTEND=noninteractive
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends "$@" >/dev/null
    fi
}

python=
for candidate in python3 python3.14 python3.13 python3.12 python3.11; do
    if "$candidate" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
        python=$candidate
        break
    fi
done

# pyfuse3 is built from source, with the C headers of libfuse and of Python.
if [[ ! -x $daemon_venv/bin/ckptfs ]]; then
    packages=(fuse3 libfuse3-dev pkg-config gcc)
    headers='import os, sys, sysconfig; sys.exit(not os.path.exists(sysconfig.get_paths()["include"] + "/Python.h"))'
    if [[ -z $python ]]; then
        packages+=(python3 python3-dev python3-venv)
    elif ! "$python" -c "$headers" || ! "$python" -c 'import ensurepip' 2>/dev/null; then
        version=$("$python" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
        packages+=("python$version-dev" "python$version-venv")
    fi
    install_packages "${packages[@]}"
    python=${python:-python3}
    "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
        die "Python 3.11 or later is needed; get one from conda-forge, and put it first on PATH"
    say "installing ckptfs into $daemon_venv"
    "$python" -m venv --clear "$daemon_venv"
    "$daemon_venv/bin/pip" install -q -e "$repo"
fi
if ! "$train_venv/bin/python" -c 'import torch' 2>/dev/null; then
    say "installing $torch into $train_venv"
    "$python" -m venv --clear "$train_venv"
    "$train_venv/bin/pip" install -q "$torch" numpy
fi
# shellcheck disable=SC2034 # used by the scripts that source this one
ckptfs=$daemon_venv/bin/ckptfs
# shellcheck disable=SC2034
trainer=$train_venv/bin/python

# Print the address for --join, and the process ids, of the node that is mounted at $1.
address_of() { "$ckptfs" status "$1" --json | sed -n 's/.*"join": *"\([^"]*\)".*/\1/p'; }
daemons_of() { "$ckptfs" status "$1" --json | sed -n 's/.*"\(supervisor\|worker\|agent\|etcd\)_pid": *\([0-9]*\).*/\2/p'; }

# Waits until the node that is mounted at $2 shows node $1 as dead.
wait_for_death() {
    local members deadline=$((SECONDS + 60))
    until members=$("$ckptfs" nodes "$2") && grep -q "^ *$1 .*dead for" <<<"$members"; do
        ((SECONDS < deadline)) || die "node $1 is not shown as dead after a minute"
        sleep 0.1
    done
}
