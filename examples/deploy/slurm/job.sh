#!/usr/bin/env bash
# A batch script for a job with a mount of its own. It needs no administrator:
#
#     sbatch --nodes 4 job.sh s3://my-bucket/run-7 train.py
#
# If the training fails, it starts again, at most twice. If a node fails, Slurm requeues the job. Both resume from the
# RAM of the nodes, if they still have it. With a spare node, the job need not return to the queue:
#
#     SPARE_NODES=1 sbatch --nodes 5 --no-kill job.sh s3://my-bucket/run-7 train.py
#
# But if the node of this script fails, Slurm 22.05 leaves a job with --no-kill idle; you must then cancel it.
#
# train.py finds the path of the mount in the variable CKPTFS_DIR. Five minutes before the time limit it gets SIGTERM.
# It then has four minutes to save once more, which leaves one for the rest of the upload. After a requeue, or in the
# next job with this store, it finds its checkpoints at the same path.
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=TERM@300
set -euo pipefail
store=${1:?usage: sbatch job.sh STORE SCRIPT [ARGUMENT...]}
shift
nodes=$((SLURM_JOB_NUM_NODES - ${SPARE_NODES:-0}))

# By default, torchrun kills its ranks 30 s after SIGTERM. If you change --signal above, change this and 360 below.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-240}
if [[ $(torchrun --help) != *TORCH_ELASTIC_SHUTDOWN_TIMEOUT* ]]; then
    echo "warning: this torchrun always kills its ranks 30 s after SIGTERM; save within that time, or upgrade torch" >&2
fi

# A node that is silent for a minute counts as dead. Otherwise ckptfs waits for it until Slurm ends the step.
export CKPTFS_LEASE_S=${CKPTFS_LEASE_S:-60}

# Slurm takes a lost node out of the job, but does not update the variables of this script.
job() { SLURM_TIME_FORMAT=%s squeue --noheader --jobs "$SLURM_JOB_ID" --Format "$1:"; }
on_nodes() { srun --nodes "$1" --ntasks "$1" --relative 0 "${@:2}"; }

for attempt in 1 2 3; do
    on_nodes "$nodes" ckptfs run --durable "$store" --kill-on-bad-exit --restart-follows -- \
        torchrun --nnodes "$nodes" --nproc-per-node auto --rdzv-backend c10d \
        --rdzv-id "$SLURM_JOB_ID-$attempt" --rdzv-endpoint "$(hostname):29400" "$@" && exit
    left=$(job NumNodes) end=$(job EndTime)
    ((left >= nodes)) || break
    [[ $end != [0-9]* ]] || ((end - $(date +%s) > 360)) || break # SIGTERM has announced the time limit
done

# No restart follows on these nodes, so upload the files that are only in their RAM.
on_nodes "$left" ckptfs run --durable "$store" -- true || echo "warning: the last upload has failed" >&2
((left >= nodes)) || scontrol requeue "$SLURM_JOB_ID"
exit 1
