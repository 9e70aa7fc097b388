#!/bin/bash
# A job that keeps its size: a spare takes the rank of a node that is lost, or that fails again and again.
#   sbatch spares.sbatch train.py ARGUMENTS
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --no-kill
#SBATCH --open-mode=append
set -u

if ! command -v rdzv >/dev/null; then
    echo "This script needs the command rdzv. Install rdzv-core[folder] outside any container too; it needs no torch." >&2
    exit 1
fi

# With this trap, SIGTERM ends the script only after srun. Otherwise Slurm kills srun, and the log lacks the last save.
trap 'exit 143' TERM

# These timeouts end a hang. An empty value turns one off.
# hang_timeout is refused if TORCH_FR_BUFFER_SIZE or TORCH_NCCL_TRACE_BUFFER_SIZE is 0.
# stall_timeout also restarts a healthy job that has no collective and reports no step for that long.
export RDZV_HANG_TIMEOUT=${RDZV_HANG_TIMEOUT-5m}
export RDZV_STALL_TIMEOUT=${RDZV_STALL_TIMEOUT-1h}

folder=$PWD/rdzv  # where the nodes meet
export RDZV_JOIN_TIMEOUT=${RDZV_JOIN_TIMEOUT:-5m}
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}  # one task, not its whole array
run=slurm-$SLURM_CLUSTER_NAME-$job

launch='exec torchrun --nproc-per-node="${SLURM_GPUS_ON_NODE:-1}" "$@"'  # each node counts its own GPUs
srun --no-kill --kill-on-bad-exit=0 --wait=0 sh -c "$launch" - \
    --nnodes=$((SLURM_JOB_NUM_NODES - ${SPARES:-1})) --tee=2 --max-restarts=100 \
    --rdzv-backend=folder --rdzv-endpoint="$folder" --rdzv-id="$run" \
    --rdzv-conf=fail_when_drained=true,leave_notice=25s,placement=stable,drain_bad_nodes=true \
    "$@"
status=$?

# srun's status may be that of a node that the job could do without, and is 0 for a failed node. So ask the run.
ended_as() {
    rdzv show "$run" --backend=folder --endpoint="$folder" --json | grep -qE "\"outcome\": \"($1)\""
}
if ended_as success; then
    exit 0
fi

# Slurm ends or requeues a preempted job after its grace time. A job that exits before would count as failed.
if [ $status = 143 ] && squeue -h -j "$job" -O PreemptTime | grep -q :; then
    trap - TERM  # so that Slurm's next signal ends this script
    sleep infinity
fi
exit $((status ? status : 75))
