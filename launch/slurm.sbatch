#!/usr/bin/env bash
# One torchrun agent per node. Any node may fail, also the first one, and more nodes may join while the job runs.
#
#   sbatch --nodes=4 launch/slurm.sbatch train.py --epochs 3                    # or: -m MODULE ARGUMENTS
#   sbatch --nodes=4 launch/slurm.sbatch configs/train/gpt_tiny.toml --checkpoint.every_steps=100
#   JOIN=<job id> sbatch --nodes=1 launch/slurm.sbatch train.py --epochs 3      # one more node for that job
#
# It takes whole nodes, with one worker per GPU. Add --gpus-per-node=8 if the partition has nodes without, or demands it.
# Submit it with your environment of Python 3.15 activated, from storage that all nodes see: log, run folder and secret
# are there. At its time limit or a preemption, the job saves its step, is requeued, and resumes. See
# docs/running.md#clusters.
#
#   WORKERS_PER_NODE  when it is not the number of GPUs per node
#   MIN_NODES         for an unedited script with DDP or FSDP that can continue with fewer nodes than it started with
#   MAX_REQUEUES      for an unedited script, of which nobody knows whether it saves anything (20)
#   NOTICE_S          seconds that a stop has to save, if you change --signal or a QOS sets the GraceTime

#SBATCH --job-name=elaswave
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --signal=TERM@60
#SBATCH --output=elaswave-%j.log
#SBATCH --open-mode=append

set -euo pipefail

job=${JOIN:-$SLURM_JOB_ID}
port=$((29400 + job % 1000))
gpus=${SLURM_GPUS_PER_NODE:-${SLURM_GPUS_ON_NODE:-}} # those asked for, as [TYPE:]NUMBER, or else all of the node
workers=${WORKERS_PER_NODE:-${gpus:-1}}
workers=${workers##*:}
state=${SLURM_SUBMIT_DIR:-$PWD}/.elaswave-$job
records=$state.$SLURM_JOB_ID
export ELASWAVE_SECRET_FILE=$state/secret
export ELASWAVE_RUNS=${ELASWAVE_RUNS:-${SLURM_SUBMIT_DIR:-$PWD}/runs}

if [[ -e $records/status ]]; then # the job has ended without its first node, and was requeued only to report how
    status=$(< "$records/status")
    rm -rf "$records"
    exit "$status"
fi

case ${1:?usage: sbatch launch/slurm.sbatch SCRIPT.py [ARGUMENTS], or CONFIG [--section.key=value ...]} in
    *.py | -m)
        program=("$@")
        # they hold where the script has not chosen itself
        export ELASWAVE_CHECKPOINT_EVERY_STEPS=${ELASWAVE_CHECKPOINT_EVERY_STEPS:-1000}
        export ELASWAVE_CHECKPOINT_RESUME=${ELASWAVE_CHECKPOINT_RESUME:-auto}
        ;;
    *)
        program=(-m elaswave.train --config "$1" --checkpoint.resume=auto "${@:2}")
        MIN_NODES=${MIN_NODES:-1} # a config says how large a step is
        ;;
esac

if [[ -z ${JOIN:-} ]]; then
    # any of the first three nodes can lead the job, and newcomers find it at any that is left
    mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
    (umask 077 && mkdir -p "$state" && head -c 32 /dev/urandom | base64 > "$state/secret")
    printf '%s\n' "${nodes[@]:0:3}" | sed "s/\$/:$port/" | paste -sd, > "$state/seeds"
    echo "${MIN_NODES:-${#nodes[@]}} ${ELASWAVE_WORKERS:-$((${#nodes[@]} * workers))}" > "$state/size"
elif [[ ! -e $state/seeds ]]; then
    echo "there is no job $job to join: $state is gone" >&2
    exit 1
fi
# a Trainer, Accelerate and Lightning compute the steps of as many workers as the job began with, also in nodes that join
read -r min_nodes ELASWAVE_WORKERS < "$state/size"
export ELASWAVE_WORKERS
rm -rf "$records" && mkdir "$records"

# --signal comes 60 s before the time limit, and the last 10 are needed to requeue the job
grace=$(scontrol show partition "$SLURM_JOB_PARTITION" | sed -nE 's/.*GraceTime=([0-9]+).*/\1/p') || true
notice=${NOTICE_S:-$((grace > 0 && grace < 50 ? grace : 50))}

# without its own --no-kill the failure of a node would end all agents, and without --kill-on-bad-exit=0 that of one
options=(--no-kill --kill-on-bad-exit=0 --wait=0 --cpu-bind=none)
# --exclusive gives the job all GPUs, but srun passes on only those that were asked for
if [[ -n $gpus && -z ${SLURM_GPUS:-}${SLURM_GPUS_PER_TASK:-} ]]; then options+=(--gpus-per-node="$gpus"); fi
# Slurm ends a job with SIGTERM to srun, too, which then tries to kill the agents before they have saved
if [[ $(srun --help) == *--ignore-signals* ]]; then options+=(--ignore-signals=TERM); fi

# on every node, this writes the log, and requeues or ends the job if the nodes before it have failed
supervisor=(python3 -P -m elaswave.launch.slurm)
exec "${supervisor[@]}" batch "$state" srun "${options[@]}" "${supervisor[@]}" node "$state" \
    torchrun --rdzv-backend=elaswave --rdzv-endpoint="$(< "$state/seeds")" --rdzv-id="slurm-$job" \
    --rdzv-conf="leave_status=75,notice_s=$notice" --nnodes="$min_nodes:4096" --nproc-per-node="$workers" \
    --max-restarts=100000 --monitor-interval=0.05 "${program[@]}"
