#!/usr/bin/env bash
# Slurm's Epilog (slurm.conf: Epilog=/etc/slurm/epilog.d/ckptfs.sh): uploads the job's files, then frees their memory.
#
# Runs as root on each node when the job has ended. If some files cannot be uploaded in time, all files stay in memory,
# and syslog reports it. Files that a rule excludes from the upload are erased, and so are all files of a job without an
# store (CKPTFS_JOB_SCRATCH=yes). The exit status is always 0, because Slurm drains a node whose Epilog fails.
#
# Settings come from /etc/ckptfs/slurm.env (see prolog.sh). This script also reads:
#
#   CKPTFS_EPILOG_S  time limit for the upload in seconds (default: 240), less than PrologEpilogTimeout in slurm.conf
set -uo pipefail
export PATH=${PATH:-}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=${HOME:-/root}
settings=${CKPTFS_SLURM_ENV:-/etc/ckptfs/slurm.env}
set -a
# shellcheck source=/dev/null
[[ ! -f $settings ]] || source "$settings"
set +a
export -n "${!CKPTFS_JOB@}" # see prolog.sh

ckptfs=${CKPTFS:-$(PATH=/usr/local/bin command -v ckptfs || echo /usr/bin/ckptfs)}
job=${SLURM_JOB_ID:?not set; this script must be run by Slurm}
mountpoint=${CKPTFS_JOBS:-/ckpt}/$job

say() {
    printf 'ckptfs: job %s: %s\n' "$job" "$*" >&2
    logger -t ckptfs -- "job $job: $*" 2>/dev/null || true
}

options=(--drain-timeout "${CKPTFS_EPILOG_S:-240}s")
if [[ $("$ckptfs" status "job-$job" --json 2>/dev/null) == *'"durable": null'* ]]; then
    options=(--discard) # a job without a store: the prolog requires CKPTFS_JOB_SCRATCH=yes for it
fi
report=$("$ckptfs" umount "job-$job" --force --quiet "${options[@]}" 2>&1)
status=$?
if [[ $status == 0 && ${options[0]} != --discard ]]; then
    report=$("$ckptfs" umount "job-$job" --discard-skipped --quiet 2>&1)
    status=$?
fi
case $status in
    0 | 3) ;; # 3: no such mount
    6) say "the files stay in memory, because some are not uploaded; to continue the upload, run \`ckptfs mount DIRECTORY --name job-$job --durable URL\`: $report" ;;
    *) say "not unmounted: $report" ;;
esac
rm -f "$mountpoint/NOT-MOUNTED"
rmdir "$mountpoint" 2>/dev/null
exit 0
