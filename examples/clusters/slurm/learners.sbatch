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
trap 'kill $!' TERM   # if this shell exited at once, Slurm would kill the learner before it has uploaded its work
export ATOLL_JOIN=${RUN:?} ATOLL_NAME=l$SLURM_ARRAY_TASK_ID
atoll run --run "$RUN-logs" -- torchrun --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" "$@" &
wait $! || wait $! || wait $!   # each signal ends one
