#!/usr/bin/env bash
# Runs the checks of this repository. Works on a fresh machine with apt and the Python of .python-version, as root:
#
#     ./tests/run.sh                                 lint, types and the short tier of tests
#     ./tests/run.sh --rest                          the other tests that CI runs, without lint and types
#     ./tests/run.sh --quick                         only tests without root and /dev/fuse; installs no server, no torch
#     ./tests/run.sh --shard=2/6                     a sixth of the tests; lint and types only in the first shard
#     ./tests/run.sh --long                          both tiers, and long random series and benchmarks
#     ./tests/run.sh --long PART                     one part of the tests that --long adds (docs/CONTRIBUTING.md)
#     ./tests/run.sh tests/fs/posix -k rename        any arguments of pytest; paths, -k and -m choose from both tiers
#     ./tests/run.sh --platforms [PART...]           the release; other stores, etcd, Pythons, kernels (docs/internals/limits.md)
#     ./tests/run.sh --kubernetes [PART...]          the Helm chart on real kubelets (docs/kubernetes.md)
#
# Installs missing system packages, and Python packages into a virtual environment. A second run installs nothing and
# needs no network. Fails if the tests leave a mount or a process behind. A failed test leaves its logs in build/failures.
#
#   CKPTFS_TEST_VENV        directory of the virtual environment (default: .venv-test in the repository)
#   CKPTFS_TEST_PYTHON      Python to create it with (default: the one in PATH with the version of .python-version)
#   CKPTFS_TEST_WORKERS     number of pytest processes (default: two for each core, with --quick one; at most one for 2 GiB)
#   CKPTFS_TEST_TIMEOUT_S   time limit for each run of pytest in seconds (default: 7200)
set -euo pipefail

repo=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
cd "$repo"
venv=${CKPTFS_TEST_VENV:-$repo/.venv-test}
needs=all is_long='' part=''
arguments=()
while (($#)); do
    case $1 in
        -h | --help) exec sed -n '2,/^set /s/^# \{0,1\}//p' tests/run.sh ;;
        --quick) needs=quick; arguments+=("$1") ;;
        --long)
            is_long=yes
            arguments+=("$1")
            # Options and paths are for pytest.
            if [[ ${2:-} =~ ^[[:alnum:]][^/]*$ && $2 != tests ]]; then part=$2; shift; fi
            ;;
        *) arguments+=("$1") ;;
    esac
    shift
done
set -- "${arguments[@]}"
has_lint=yes
if [[ -n $part || " $* " == *" --rest "* || ($* =~ --shard[=\ ]([0-9]+) && ${BASH_REMATCH[1]} != 1) ]]; then has_lint=; fi
timeout_s=${CKPTFS_TEST_TIMEOUT_S:-7200}
unset CKPTFS_TEST_TIMEOUT_S # ckptfs would take it for a misspelt setting
apart= # a run apart from the default suite: a package in tests/deploy
if [[ ${1:-} == --platforms || ${1:-} == --kubernetes ]]; then apart=${1#--}; shift; fi
export PIP_DISABLE_PIP_VERSION_CHECK=1
# The tests start thousands of Python processes, which would otherwise all compile the modules again.
unset PYTHONDONTWRITEBYTECODE
export PYTHONHASHSEED=0 # so that a seed decides everything in simulations
export AWS_EC2_METADATA_DISABLED=true

say() { printf '\n-- %s\n' "$*"; }
die() { printf 'tests/run.sh: %s\n' "$*" >&2; exit 1; }

default_workers() {
    # Tests with mounts mostly wait, and each of their processes starts its own Ceph.
    local count most
    count=$(OMP_NUM_THREADS='' nproc)
    [[ $needs == quick ]] || count=$((2 * count))
    most=$(awk '/^MemTotal/ {print int($2 / 2^21) + 1}' /proc/meminfo)
    echo $((count < most ? count : most))
}
workers=${CKPTFS_TEST_WORKERS:-$(default_workers)}

# --- System packages ---------------------------------------------------------------------------------------------

missing_packages() {
    # Looks for commands, not for packages, because they may be installed in another way.
    local command package tier
    while read -r command package tier; do
        [[ $needs == all || $tier == quick ]] || continue
        command -v "$command" >/dev/null || echo "$package"
    done <<'LIST'
fusermount3 fuse3
pkg-config pkg-config quick
gcc gcc quick
git git quick
rsync rsync
fio fio
stress-ng stress-ng
shellcheck shellcheck
getfattr attr
jq jq
capsh libcap2-bin
setpriv util-linux
mount mount
radosgw radosgw
ceph-mon ceph-mon
ceph-osd ceph-osd
etcd etcd-server
etcdctl etcd-client
ip iproute2
tc iproute2
openssl openssl quick
unshare util-linux
nsenter util-linux
chattr e2fsprogs
systemd-analyze systemd
promtool prometheus
LIST
    # Ubuntu has Chromium only as a snap, which cannot read the files of tests.
    if [[ $needs == all ]] && ! command -v chromium google-chrome >/dev/null && grep -qsx ID=debian /etc/os-release; then
        echo chromium
    fi
    if [[ -n $is_long ]]; then
        for command in s3fs rclone; do command -v $command >/dev/null || echo $command; done
        command -v musl-gcc >/dev/null || echo musl-tools
        compgen -G '/usr/lib/*/libjemalloc.so.2' >/dev/null || echo libjemalloc2
    fi
    if [[ $apart == kubernetes ]]; then
        for command in containerd runc debootstrap curl; do command -v $command >/dev/null || echo $command; done
        [[ -d /usr/lib/cni ]] || echo containernetworking-plugins
    elif [[ $apart == platforms ]]; then
        command -v qemu-system-x86_64 >/dev/null || echo qemu-system-x86
        command -v qemu-system-aarch64 >/dev/null || echo qemu-system-arm
        command -v aarch64-linux-gnu-gcc >/dev/null || printf '%s\n' gcc-aarch64-linux-gnu libc6-dev-arm64-cross
        command -v x86_64-linux-gnu-gcc >/dev/null || printf '%s\n' gcc-x86-64-linux-gnu libc6-dev-amd64-cross
        for command in make flex bison bc; do command -v $command >/dev/null || echo $command; done
        command -v slurmctld >/dev/null || echo slurmctld
        command -v slurmd >/dev/null || echo slurmd
        command -v srun >/dev/null || echo slurm-client
        command -v mpirun.openmpi >/dev/null || echo openmpi-bin
        command -v mpirun.mpich >/dev/null || echo mpich
        command -v gmx >/dev/null || echo gromacs
        command -v systemd-nspawn >/dev/null || echo systemd-container
        command -v cpio >/dev/null || echo cpio
        command -v debootstrap >/dev/null || echo debootstrap
        [[ -e /usr/share/keyrings/debian-archive-keyring.gpg ]] || echo debian-archive-keyring
    fi
    [[ -z $python ]] || missing_python_packages "$python"
    # The distribution's Python runs the last release (tests/support/other_pythons.py).
    [[ $needs == quick || ! -x /usr/bin/python3 || -x /usr/bin/python3-config ]] || echo python3-dev
    if command -v pkg-config >/dev/null && pkg-config --exists fuse3; then return; fi
    echo libfuse3-dev
}

install_packages() {
    local packages
    mapfile -t packages < <(missing_packages)
    if ((${#packages[@]} == 0)); then return; fi
    [[ $EUID == 0 ]] || { say "not root, so these packages are not installed: ${packages[*]}"; return; }
    command -v apt-get >/dev/null || die "apt-get not found; install these packages yourself: ${packages[*]}"
    say "installing ${packages[*]}"
    export DEBIAN_FRONTEND=noninteractive
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends "${packages[@]}" >/dev/null
}

# --- Python ------------------------------------------------------------------------------------------------------

quick_packages=(greenlet hypothesis import-linter kubernetes-validate mypy numpy pytest-timeout pytest-xdist ruff setuptools)

# Sets `python`, unless the environment exists and has the right version.
python=
choose_python() {
    if is_python "$venv/bin/python" '==' && [[ -x $venv/bin/pip ]]; then return; fi
    if [[ -n ${CKPTFS_TEST_PYTHON:-} ]]; then
        python=$(find_python '==' "$CKPTFS_TEST_PYTHON") ||
            die "CKPTFS_TEST_PYTHON: $CKPTFS_TEST_PYTHON is no Python $python_version, which the tests need; name one"
    else
        python=$(find_python '==' "python$python_version" python3) ||
            die "no Python $python_version is in PATH; install it, for example from conda-forge, or name it in CKPTFS_TEST_PYTHON"
    fi
}

update_venv() {
    # The environment is up to date if this hash has not changed. It includes the path of the repository, because the
    # package is installed in editable mode.
    local stamp installed
    stamp=$({ cat requirements-test.lock pyproject.toml setup.py mount/launcher/*ckptfs; echo "$repo"; } | sha256sum)
    installed=$(cat "$venv/ckptfs-stamp" 2>/dev/null) || true
    if [[ -z $python && ($installed == "$stamp" || $installed == "$stamp $needs") ]]; then return; fi
    say "installing Python packages into $venv"
    [[ -z $python ]] || make_venv "$python" "$venv"
    rm -f "$venv/ckptfs-stamp"
    if [[ $needs == quick ]]; then
        stamp+=" quick"
        "$venv/bin/pip" install -q -c requirements-test.lock -e '.[csi]' "${quick_packages[@]}"
    else
        "$venv/bin/pip" install -q -r requirements-test.lock
    fi
    # Builds with the setuptools of the lock file. Build isolation would download an unpinned version.
    "$venv/bin/pip" install -q --no-deps --no-build-isolation -e .
    "$venv/bin/pip" check
    printf '%s\n' "$stamp" >"$venv/ckptfs-stamp"
}

# --- Leftovers of the tests --------------------------------------------------------------------------------------

# Directory for all files and mounts of the tests. All their processes, including daemons, have it in their environment.
# If a run is killed, the next one finds the directory by its name (close_stale in tests/support/harness.py).
work=

left_mounts() { awk -v dir="$work/" 'index($2, dir) == 1 {print $2}' /proc/self/mounts; }

left_processes() {
    local environ pid
    for environ in /proc/[0-9]*/environ; do
        pid=${environ#/proc/}
        pid=${pid%/environ}
        if [[ $pid != "$$" ]] && grep -qsF "CKPTFS_TEST_RUN=$work" "$environ"; then
            printf '%s ' "$pid"
            tr '\0' ' ' <"/proc/$pid/cmdline" 2>/dev/null || true
            echo
        fi
    done
}

check_leftovers() {
    # Daemons may take a moment to exit.
    local processes='' mounts=''
    for _ in {1..50}; do
        processes=$(left_processes)
        mounts=$(left_mounts)
        [[ -n $processes$mounts ]] || return 0
        sleep 0.1
    done
    printf '\nLEFT BEHIND by the tests:\n'
    # shellcheck disable=SC2086 # one line per mount
    [[ -z $mounts ]] || printf 'mount %s\n' $mounts
    [[ -z $processes ]] || printf 'process %s\n' "$processes"
    return 1
}

clean_up() {
    [[ -n $work ]] || return 0
    local pid mountpoint
    left_mounts | tac | while read -r mountpoint; do umount -l "$mountpoint" || true; done
    left_processes | while read -r pid _; do kill -KILL "$pid" 2>/dev/null || true; done
    [[ -n $(left_mounts) ]] || rm -rf "$work"
}

# --- The run -----------------------------------------------------------------------------------------------------

failed=()
has_run=
files=() # of a part

lint() {
    local status=0 command
    for command in "ruff check ." "ruff format --check ." "mypy --strict fs replicator mount" "lint-imports --no-cache"; do
        say "$command"
        # shellcheck disable=SC2086 # the words of the command
        $command || status=1
    done
    return $status
}

# The `timed` tests leave the cores half idle. A filler uses that time for work whose result does not depend on speed.
filler_name='' filler_pid=''

start_filler() {
    filler_name=$1
    shift
    # It gets its own session, because Linux first divides the CPU time among sessions, and each daemon has one.
    TMPDIR=$work CKPTFS_TEST_RUN=$work setsid "$@" >"$work/filler.log" 2>&1 &
    filler_pid=$!
    while kill -0 "$filler_pid" && ! kill -0 -- "-$filler_pid"; do sleep 0.01; done 2>/dev/null
    renice_filler 19
}

renice_filler() {
    [[ $EUID == 0 ]] || return 0 # only root can raise a priority again
    renice "$1" -g "$filler_pid" >/dev/null 2>&1 || true
    { echo "$1" >"/proc/$filler_pid/autogroup"; } 2>/dev/null || true
}

finish_filler() {
    [[ -n $filler_pid ]] || return 0
    renice_filler 0 # a busy machine may have left it no time
    say "$filler_name"
    wait "$filler_pid" || failed+=("$filler_name")
    tee -a "$work/pytest.log" <"$work/filler.log"
}

run_pytest() {
    local log=$work/pytest.log status=0 tee_pid
    say "pytest $*"
    # tee runs in a process substitution, because a pipeline would wait for every daemon that keeps the output open.
    TMPDIR=$work CKPTFS_TEST_RUN=$work \
        timeout --foreground --signal=INT --kill-after=60 "$timeout_s" \
        python -m pytest "${files[@]}" "$@" > >(exec tee -a "$log") 2>&1 || status=$?
    tee_pid=$!
    for _ in {1..50}; do
        kill -0 "$tee_pid" 2>/dev/null || break
        sleep 0.1
    done
    case $status in
        0 | 5) ;;
        124 | 137) failed+=("pytest $1 (timed out after $timeout_s s)") ;;
        *) failed+=("pytest $1 (exit status $status)") ;;
    esac
    [[ $status == 5 ]] || has_run=yes
}

# shellcheck source=../examples/python.sh
source examples/python.sh
choose_python
install_packages
update_venv
PATH=$venv/bin:$PATH
[[ $needs == quick ]] || python -m tests.support.other_pythons
SECONDS=0
python -m fs.fuse.library
python -m compileall -q fs replicator mount # tests without root cannot save what they compile

if [[ -n $part ]]; then
    names=$(python -m tests.support.parts "$part")
    mapfile -t files <<<"$names"
    set -- --beyond-default "$@"
    # These have one long file, whose tests share no mount.
    case $part in restarted* | generated | job-pauses | simulation-*) set -- --dist load "$@" ;; esac
    [[ $part != soak ]] || export CKPTFS_SOAK_MINUTES=${CKPTFS_SOAK_MINUTES:-15}
fi

if [[ $EUID == 0 ]]; then
    python -c 'from tests.support import harness; harness.close_stale()'
fi
work=$(mktemp -d "${TMPDIR:-/tmp}/cfs-$$-XXXXXX")
chmod 755 "$work" # some tests run as other users
trap clean_up EXIT
trap 'exit 130' INT TERM HUP

if [[ -n $apart ]]; then
    TMPDIR=$work CKPTFS_TEST_RUN=$work python -m "tests.deploy.$apart" "$@"
    check_leftovers
    exit
fi

# Without --no-loadscope-reorder, files with few but long tests run last, while other processes are idle.
in_parallel=(--timed=not -n "$workers" --dist loadfile --no-loadscope-reorder)
if [[ -n $has_lint ]]; then
    start_filler "lint and types" bash -c "$(declare -f say lint); lint"
elif [[ $* == --rest ]]; then
    # A simulation can stand still until the timed tests end, so it gets a longer timeout.
    mapfile -t simulations < <(echo tests/cluster/simulation; find tests -type d -name simulated | sort)
    start_filler simulations timeout --foreground --signal=INT --kill-after=60 "$timeout_s" \
        python -m pytest "${simulations[@]}" --rest --timed=not -n $(((workers + 1) / 2)) --dist worksteal --timeout=1800
    in_parallel+=("${simulations[@]/#/--ignore=}")
fi
# Tests with real leases or short timeouts run one at a time.
run_pytest --timed=only "$@"
finish_filler
run_pytest "${in_parallel[@]}" "$@"
[[ -n $has_run ]] || failed+=("pytest (no tests ran)")
check_leftovers || failed+=("leftovers")

say "result"
if ! python -c 'from tests.upgrade.installing import has_history; raise SystemExit(not has_history())'; then
    echo "LEFT OUT, because git finds no history here: the tests in tests/upgrade that run the code of earlier releases."
    echo "They are skipped, or upgrade from this version to itself. To run them, use a full clone that you own."
fi
for name in "${failed[@]}"; do echo "FAILED: $name"; done
sed -n 's|.*kept in \(/.*/build/failures/.*\)|EVIDENCE: \1|p' "$work/pytest.log" | sort -u
grep -sE '^=*.* in [0-9.]+s( \([0-9:]+\))?( =+)?$' "$work/pytest.log" || true
echo "${part:-this run} took $((SECONDS / 60)) min $((SECONDS % 60)) s"
((${#failed[@]} == 0)) || exit 1
