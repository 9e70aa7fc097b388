#!/bin/bash
# A job that goes on smaller when a node fails, or when Slurm drains one.
#   sbatch elastic.sbatch train.py ARGUMENTS
#SBATCH --nodes=2-3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --no-kill
set -eu

# The store has its own process, so that the launcher of this node may leave too.
rdzv serve c10d --host 0.0.0.0 --port 29400 &

# Slurm does not tell a job that it drains a node. One process asks, and all launchers read its file.
export DRAINED="$PWD/slurm-$SLURM_JOB_ID.drained"
export RDZV_NOTICE_COMMAND='grep -sqxF "$SLURMD_NODENAME" "$DRAINED"'
while true; do
    sinfo --noheader --Node --format=%N --states=drain --nodes="$SLURM_JOB_NODELIST" >"$DRAINED" || true
    sleep 30
done &
trap 'kill $(jobs -p) || true; rm -f "$DRAINED"' EXIT

srun --no-kill --kill-on-bad-exit=0 --wait=0 torchrun \
    --nnodes="${MIN_NODES:-2}:$SLURM_JOB_NUM_NODES" --nproc-per-node="${SLURM_GPUS_ON_NODE:-1}" --max-restarts=100 \
    --rdzv-backend=rdzv-c10d --rdzv-endpoint="$(hostname):29400" --rdzv-conf=is_host=false \
    "$@"
