#!/bin/sh
# Kills a small job during a save and starts it again, first without ckptfs and then with it:
#
#     ckptfs/demo [DIRECTORY]
#
# Needs no root, torch or Python of the system. It writes less than 100 MiB to a new folder in DIRECTORY (default:
# $TMPDIR or /tmp), and removes it. Outside of the archive, it uses the ckptfs in PATH.
set -eu

die() { printf 'demo: %s\n' "$*" >&2; exit 1; }

case ${1:-} in
    -h | --help) exec sed -n '2,/^set /s/^# \{0,1\}//p' "$0" ;;
    -*) die "unknown option '$1'; see --help" ;;
esac
[ $# -le 1 ] || die "too many arguments; see --help"
ckptfs=$(dirname "$(readlink -f "$0")")/bin/ckptfs
[ -x "$ckptfs" ] || ckptfs=$(command -v ckptfs) || die "ckptfs is not in PATH; run the demo of the unpacked archive"
ckptfs=$(readlink -f "$ckptfs")
python=${ckptfs%/*}/python3
[ -x "$python" ] || python=python3
parent=${1:-${TMPDIR:-/tmp}}
work=$(mktemp -d "$parent/ckptfs-demo.XXXXXX" 2>/dev/null) || die "$parent: cannot write there; name another directory"
work=$(readlink -f "$work")
trap 'cd /; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM HUP PIPE
cd "$work"
mkdir without with
# The rules of the user's own job do not fit this one, and no other task of `srun -n 8 --pty bash` joins it.
unset CKPTFS_CONFIG SLURM_PROCID

cat >train.py <<'JOB'
"""Trains for 400 steps, and overwrites its checkpoint every 100. It knows nothing of ckptfs."""
import os, pickle, signal, sys, time

directory, fatal_step = sys.argv[1], int(sys.argv[2])
paths, step = [f"{directory}/model.pkl", f"{directory}/optimizer.pkl"], 0
if os.path.exists(paths[0]):
    steps = set()
    for path in paths:
        try:
            with open(path, "rb") as file:
                steps.add(pickle.load(file)["step"])
        except (OSError, EOFError, pickle.UnpicklingError) as error:
            sys.exit(f"  job: cannot load {path}: {error}")
    if len(steps) > 1:
        sys.exit(f"  job: the checkpoint mixes the steps {steps}")
    step = steps.pop()
    print(f"  job: resumed from step {step}")
while step < 400:
    time.sleep(1)
    step += 100
    for path in paths:
        data = pickle.dumps({"step": step, "values": os.urandom(4 << 20)})
        with open(path, "wb") as file:
            file.write(data[: len(data) // 2])
            if step == fatal_step and path == paths[-1]:
                print(f"  job: KILLED while it saves step {step}")
                os.kill(os.getpid(), signal.SIGKILL)
            file.write(data[len(data) // 2 :])
    print(f"  job: saved step {step}")
JOB

# $1: the job's directory; the rest: its prefix. Returns the status of the second start.
kill_and_restart() {
    directory=$1 status=0
    shift
    # the shell's own stderr would get a line "Killed"
    { (exec "$@" "$python" -Iu train.py "$directory" 300 2>&1) || status=$?; } 2>/dev/null
    [ $status = 137 ] || die "the job has failed before its kill; run: $ckptfs doctor"
    echo "The same command again:"
    "$@" "$python" -Iu train.py "$directory" 0 2>&1
}

echo "1. Without ckptfs: python train.py"
if kill_and_restart without; then die "the kill has not damaged the checkpoint; please report this"; fi
printf '=> The only checkpoint is incomplete. All work is lost.\n\n'

echo "2. With ckptfs: ckptfs run --over DIR -- python train.py"
# --nodes 1: also in an allocation of several nodes
kill_and_restart with "$ckptfs" run --over with --nodes 1 -- || die "the job has not resumed; run: $ckptfs doctor"
printf '=> ckptfs has undone the incomplete save. The unchanged job has resumed and finished.\n\n'
echo "To measure the speed on your shared filesystem: $ckptfs bench DIR"
