#!/bin/bash
# Starts three nodes as a job array. Slurm may take away each of them at any time, and starts it again:
#
#     GRADIENTMAIL_MAILBOX=/shared/run-1 sbatch slurm.sh
#
#SBATCH --job-name=gradientmail
#SBATCH --array=0-2
#SBATCH --ntasks=1
#SBATCH --gpus=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=node-%a.log

: "${GRADIENTMAIL_MAILBOX:?Set it to a shared directory or a bucket, with a name for this run}"

# Slurm announces the end with a signal, and the node leaves the run. This script outlives it, to get another machine
# for it. A job that you cancel stays cancelled.
trap : TERM
srun gradientmail run --resume -- python train.py
task="${SLURM_ARRAY_JOB_ID}_${SLURM_ARRAY_TASK_ID}" # for one of the tasks, SLURM_JOB_ID names the whole array
if scontrol show job "$task" | grep -q 'PreemptTime=[0-9]'; then
    scontrol requeue "$task"
fi
