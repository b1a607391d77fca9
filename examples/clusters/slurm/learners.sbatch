#!/bin/bash
# One learner for each index of the array. Add or remove some at any time. Set what a learner needs here:
#SBATCH --job-name=learner
#SBATCH --array=0-3
#SBATCH --nodes=1
#SBATCH --gpus-per-node=8
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%a.log
#SBATCH --signal=B:USR1@120

# `atoll run` restarts a script that fails. Slurm starts the job again after a lost node, after a preemption
# (see partitions.conf), or at its time limit.
trap 'scontrol requeue "$SLURM_JOB_ID"' USR1
trap : TERM   # Slurm signals the nodes too. If this shell exited at once, they would be killed before their upload
export ATOLL_JOIN=${RUN:?} ATOLL_NAME=l$SLURM_ARRAY_TASK_ID
# If host names belong to a management network, export NCCL_SOCKET_IFNAME too. Atoll then uses that interface.
[ "$SLURM_NNODES" = 1 ] && MASTER_ADDR=127.0.0.1
export MASTER_ADDR=${MASTER_ADDR:-$(scontrol show hostnames | head -n 1)} MASTER_PORT=$((20000 + SLURM_JOB_ID % 1000))
srun --ntasks-per-node=1 --cpus-per-task="$SLURM_CPUS_ON_NODE" bash -c '
  exec atoll run --run "$RUN-logs/$SLURM_NODEID" -- torchrun --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" \
    --nnodes "$SLURM_NNODES" --node-rank "$SLURM_NODEID" --master-addr "$MASTER_ADDR" --master-port "$MASTER_PORT" "$@"
' node "$@" &
wait $! || wait $! || wait $!   # each signal ends one wait
