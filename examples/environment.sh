#!/usr/bin/env bash
# Sourced by quickstart.sh and three_nodes.sh. Creates virtual environments for ckptfs and torch, if they are missing
# or have a Python before that of .python-version.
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

# shellcheck source=python.sh
source "$repo/examples/python.sh"

choose_python() {
    local later=python3.$((${python_version#3.} + 1))
    python=$(find_python '>=' python3 "$later" "python$python_version") ||
        die "no Python $python_version or later is in PATH; install one, for example from conda-forge"
    mapfile -t packages < <(missing_python_packages "$python")
}

# The command fails in an environment of an older Python.
if ! "$daemon_venv/bin/ckptfs" --version >/dev/null 2>&1; then
    choose_python
    install_packages fuse3 libfuse3-dev pkg-config gcc "${packages[@]}" # pyfuse3 is built from source
    say "installing ckptfs into $daemon_venv"
    make_venv "$python" "$daemon_venv"
    "$daemon_venv/bin/pip" install -q -e "$repo"
fi
# The user's own environment is never made anew: a job can run on any Python.
if [[ -n ${QUICKSTART_TRAIN_VENV:-} && -e $train_venv/bin/python ]]; then
    "$train_venv/bin/python" -c 'import torch' 2>/dev/null ||
        die "QUICKSTART_TRAIN_VENV: $train_venv cannot import torch; install it there, or name a new directory"
elif ! { is_python "$train_venv/bin/python" '>=' && "$train_venv/bin/python" -c 'import torch' 2>/dev/null; }; then
    choose_python
    ((${#packages[@]} == 0)) || install_packages "${packages[@]}"
    say "installing $torch into $train_venv"
    make_venv "$python" "$train_venv"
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
