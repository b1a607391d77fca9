#!/bin/bash
# One learner for each index of the array. Add or remove some at any time. All arguments go to `atoll run`:
#   export ATOLL_JOIN=~/runs/first       the run's directory, or a file with a ticket
#   sbatch --array=0-7 learners.sbatch -- torchrun train.py
#   sbatch --ntasks-per-node=8 --cpus-per-task=8 learners.sbatch -- python train.py    one task per GPU
# Set what a learner needs here. GPUs and memory are per node.
#SBATCH --job-name=learner
#SBATCH --array=0-3
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --mem=400G
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%a.log
#SBATCH --signal=B:USR1@240

# `atoll run` restarts a script that fails. Slurm starts the job again after a lost node, after a preemption
# (see partitions.conf), or at its time limit. Upload first, because it usually kills a requeued job after 30 seconds.
job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
upload_seconds=${UPLOAD_SECONDS:-120}   # in a partition with preemption, set this to Slurm's KillWait
upload_and_requeue() {
  scancel --signal=TERM "$job"
  timeout $((upload_seconds + 30)) tail --pid="$nodes" -f /dev/null
  scontrol requeue "$job"
}
trap upload_and_requeue USR1
trap : TERM   # Slurm signals the nodes too. If this shell exited at once, they would be killed before their upload

: "${ATOLL_JOIN:?set it to the directory of a run, or to a file with its ticket}"
export ATOLL_NAME=$SLURM_CLUSTER_NAME-$SLURM_ARRAY_TASK_ID

# If host names belong to a management network, export NCCL_SOCKET_IFNAME too. Atoll then uses that interface.
[ "$SLURM_NNODES" = 1 ] && MASTER_ADDR=127.0.0.1
export MASTER_ADDR=${MASTER_ADDR:-$(scontrol show hostnames | head -n 1)}
export MASTER_PORT=$((20000 + SLURM_JOB_ID % 1000))
# Tasks are not bound to cores, because the first one also moves the model for all.
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --cpu-bind=none bash -c '
  if [ "$SLURM_NTASKS" = "$SLURM_NNODES" ]; then   # both torchrun and `atoll run` read the PET_ variables
    export PET_MASTER_ADDR=$MASTER_ADDR PET_MASTER_PORT=$MASTER_PORT PET_NNODES=$SLURM_NNODES
    export PET_NODE_RANK=$SLURM_NODEID PET_NPROC_PER_NODE=${SLURM_GPUS_ON_NODE:-1}
  else
    export WORLD_SIZE=$SLURM_NTASKS RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID
  fi
  exec atoll run --run "learners-$SLURM_ARRAY_JOB_ID/$SLURM_PROCID" "$@"
' node --shutdown-timeout $upload_seconds "$@" &
nodes=$!
wait $nodes || wait $nodes   # a signal ends the first wait
