#!/usr/bin/env bash
# A batch script for a job with a mount of its own. It needs no administrator:
#
#     sbatch --nodes 4 job.sh s3://my-bucket/run-7 train.py
#
# train.py finds the path of the mount in the variable CKPTFS_DIR. Five minutes before the time limit it gets SIGTERM.
# It then has four minutes to save once more, which leaves one for the rest of the upload. After a requeue, or in the
# next job with this store, it finds its checkpoints at the same path.
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --signal=TERM@300
set -euo pipefail
store=${1:?usage: sbatch job.sh STORE SCRIPT [ARGUMENT...]}
shift

# By default, torchrun kills its ranks 30 s after SIGTERM. If you change --signal above, change this too.
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=${TORCH_ELASTIC_SHUTDOWN_TIMEOUT:-240}
if [[ $(torchrun --help) != *TORCH_ELASTIC_SHUTDOWN_TIMEOUT* ]]; then
    echo "warning: this torchrun always kills its ranks 30 s after SIGTERM; save within that time, or upgrade torch" >&2
fi

srun ckptfs run --durable "$store" --kill-on-bad-exit -- \
    torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node auto --rdzv-backend c10d \
    --rdzv-id "$SLURM_JOB_ID" --rdzv-endpoint "$(hostname):29400" "$@"
