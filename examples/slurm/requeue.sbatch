#!/bin/bash
# A job that is longer than its time limit. Shortly before it, the workers save, and the job returns to the queue.
#   sbatch requeue.sbatch train.py ARGUMENTS
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --time=4:00:00
#SBATCH --signal=B:USR1@180
#SBATCH --requeue
#SBATCH --open-mode=append
set -eu

# A file gives the notice, because a signal from Slurm would reach the workers too.
export TIME_IS_UP="$PWD/slurm-$SLURM_JOB_ID.time-is-up"
export RDZV_NOTICE_COMMAND='test -e "$TIME_IS_UP"'
rm -f "$TIME_IS_UP"
trap 'touch "$TIME_IS_UP"' USR1

# The store has its own process, so that it outlives all launchers.
rdzv serve c10d --host 0.0.0.0 --port 29400 &
trap 'kill $(jobs -p) || true' EXIT

# A launcher that was late for the notice would wait for the others: --wait ends it.
srun --kill-on-bad-exit=1 --wait=30 torchrun \
    --nnodes="$SLURM_JOB_NUM_NODES" --nproc-per-node="${SLURM_GPUS_ON_NODE:-1}" --max-restarts=3 \
    --rdzv-backend=rdzv-c10d --rdzv-endpoint="$(hostname):29400" \
    --rdzv-conf=is_host=false,leave_notice=60s \
    "$@" &
status=0
wait $! || status=$?

if [ -e "$TIME_IS_UP" ]; then
    wait $! || true  # the signal has ended the first wait
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
