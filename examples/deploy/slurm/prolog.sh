#!/usr/bin/env bash
# Slurm's Prolog (slurm.conf: Prolog=/etc/slurm/prolog.d/ckptfs.sh): mounts /ckpt/JOBID for each job.
#
# Runs as root on each node of the job, before the first step. Slurm drains a node whose Prolog fails, so this script
# fails only if the node or the settings are wrong. For an invalid job it mounts nothing, and writes the reason to
# /ckpt/JOBID/NOT-MOUNTED. Slurm passes no variables except its own, not even PATH. Settings come from
# /etc/ckptfs/slurm.env, one NAME=VALUE per line:
#
#   CKPTFS_JOB_TIER     the store, such as s3://my-bucket/jobs. The files of a job are in USER/RUN below it. For
#                       jobs submitted with `sbatch --comment ckptfs=NAME`, RUN is NAME, so the next job with this NAME
#                       finds the same checkpoints. For other jobs RUN is the job ID, which a requeued job keeps
#   CKPTFS_JOB_SCRATCH  "yes" allows jobs without a store: ALL FILES OF A JOB ARE ERASED WHEN IT ENDS
#   CKPTFS_JOB_CLUSTER  etcd, for jobs on several nodes: etcds://etcd-1:2379,etcd-2:2379
#   CKPTFS_JOB_CONFIG   configuration file (default: /etc/ckptfs/job.toml, if it exists)
#   CKPTFS_PROLOG_S     seconds to wait while another job, or a node that died, owns the files of the run (default: 150)
#   CKPTFS_JOBS         directory for the mountpoints (default: /ckpt)
#   CKPTFS              path of the ckptfs command (default: in /usr/local/bin, or else /usr/bin)
#   AWS_...             credentials, if the nodes have no IAM role
set -euo pipefail
export PATH=${PATH:-}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=${HOME:-/root}
settings=${CKPTFS_SLURM_ENV:-/etc/ckptfs/slurm.env}
set -a
# shellcheck source=/dev/null
[[ ! -f $settings ]] || source "$settings"
set +a
export -n "${!CKPTFS_JOB@}" # ckptfs reads exported CKPTFS_... variables as its own settings

ckptfs=${CKPTFS:-$(PATH=/usr/local/bin command -v ckptfs || echo /usr/bin/ckptfs)}
job=${SLURM_JOB_ID:?not set; this script must be run by Slurm}
mountpoint=${CKPTFS_JOBS:-/ckpt}/$job
config=${CKPTFS_JOB_CONFIG:-/etc/ckptfs/job.toml}
tier=${CKPTFS_JOB_TIER:-}

say() {
    printf 'ckptfs: job %s: %s\n' "$job" "$*" >&2
    logger -t ckptfs -- "job $job: $*" 2>/dev/null || true
}

refuse_job() {
    say "not mounted: $*"
    mkdir -p "$mountpoint"
    printf '%s\n' "$*" >"$mountpoint/NOT-MOUNTED"
    exit 0
}

if mountpoint -q "$mountpoint" && "$ckptfs" status "$mountpoint" >/dev/null 2>&1; then
    exit 0 # mounted by an earlier run of this Prolog
fi
arguments=(--name "job-$job" --metrics 127.0.0.1:0)
[[ ! -f $config ]] || arguments+=(--config "$config")
if [[ -n $tier ]]; then
    run=$job
    [[ ! " ${SLURM_JOB_COMMENT:-} " =~ " ckptfs="([^ ]*)" " ]] || run=${BASH_REMATCH[1]}
    [[ $run =~ ^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$ ]] ||
        refuse_job "--comment ckptfs=$run: the name of a run must be 1-64 letters, digits, '.', '_' or '-'"
    run=${SLURM_JOB_USER:?}/$run
    if [[ $tier == file://* ]] && ! (cd "${tier#file://}" && mkdir -p "$run"); then
        say "$tier: no such directory; is the network filesystem mounted?"
        exit 1
    fi
    arguments+=(--durable "$tier/$run")
elif [[ ${CKPTFS_JOB_SCRATCH:-} != yes ]]; then
    say "no store: set CKPTFS_JOB_TIER in $settings, or CKPTFS_JOB_SCRATCH=yes to erase all files of a job when it ends"
    exit 1
fi
if [[ -n ${CKPTFS_JOB_CLUSTER:-} ]]; then
    # one cluster per job, because a node can run several jobs
    arguments+=(--cluster "$CKPTFS_JOB_CLUSTER/job-$job" --node "${SLURMD_NODENAME:-$(hostname -s)}")
elif [[ ${SLURM_JOB_NUM_NODES:-1} != 1 ]]; then
    refuse_job "a job on $SLURM_JOB_NUM_NODES nodes needs etcd: set CKPTFS_JOB_CLUSTER in $settings"
fi

mkdir -p "$mountpoint" || true # fails on a dead mount, which `ckptfs mount` replaces
until error=$("$ckptfs" mount "$mountpoint" "${arguments[@]}" 2>&1 >/dev/null); do
    case $error in
        *" belongs to "*) # another job of this run, or a node that died, still owns the store
            ((SECONDS < ${CKPTFS_PROLOG_S:-150})) || refuse_job "$error"
            sleep 5
            ;;
        *" since this arena was last mounted"*) # meanwhile the job ran on another node
            say "setting aside the files that this node still has from an earlier start of the job: $error"
            arguments+=(--set-aside)
            ;;
        *)
            say "not mounted: $error"
            exit 1
            ;;
    esac
done
chown "${SLURM_JOB_UID:-0}" "$mountpoint"
