#!/bin/bash
# A job of a fixed size. Failed workers restart; a lost node ends the job.
#   sbatch fixed.sbatch train.py ARGUMENTS
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
set -eu

# This script runs on the job's first node, whose launcher hosts the store.
srun --kill-on-bad-exit=1 torchrun \
    --nnodes="$SLURM_JOB_NUM_NODES" --nproc-per-node="${SLURM_GPUS_ON_NODE:-1}" --max-restarts=3 \
    --rdzv-backend=rdzv-c10d --rdzv-endpoint="$(hostname):29400" \
    "$@"
