#!/usr/bin/env bash
# One torchrun agent per node; a node that dies does not end the job, and more nodes may join it while it runs.
#
#   sbatch --nodes=4 launch/slurm.sbatch train.py --epochs 3                    # or: -m MODULE ARGUMENTS
#   sbatch --nodes=4 launch/slurm.sbatch configs/train/gpt_tiny.toml --checkpoint.every_steps=100
#   JOIN=<job id> sbatch --nodes=1 launch/slurm.sbatch train.py --epochs 3      # one more node for that job
#
# Submit it from storage that all nodes see: run folder and secret are made there. A job whose time is up, or whose
# nodes others need, saves its last step, is queued again, and goes on. docs/clusters.md has the details.
#
#   WORKERS_PER_NODE  when it is not the number of GPUs per node
#   MIN_NODES         for an unedited script with DDP or FSDP that can go on with fewer nodes than it began with
#   MAX_REQUEUES      for an unedited script, of which nobody knows whether it saves anything (20)

#SBATCH --job-name=elaswave
#SBATCH --ntasks-per-node=1
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --signal=TERM@60
#SBATCH --output=elaswave-%j.log
#SBATCH --open-mode=append

set -euo pipefail

job=${JOIN:-$SLURM_JOB_ID}
port=$((29400 + job % 1000))
workers=${WORKERS_PER_NODE:-${SLURM_GPUS_ON_NODE:-1}}
state=${SLURM_SUBMIT_DIR:-$PWD}/.elaswave-$job
ended=$state.$SLURM_JOB_ID
export ELASWAVE_SECRET_FILE=$state/secret
export ELASWAVE_RUNS=${ELASWAVE_RUNS:-${SLURM_SUBMIT_DIR:-$PWD}/runs}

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
trap 'rm -rf "$ended"' EXIT
rm -rf "$ended" && mkdir "$ended"

# Slurm ends a job with a signal to this script, too, which has to stay until the agents have saved their step. srun
# would kill them at that signal; since Slurm 26.05 it can be told not to.
told=
trap 'told=yes' TERM
options=(--no-kill --kill-on-bad-exit=0 --wait=0)
if [[ $(srun --help) == *--ignore-signals* ]]; then options+=(--ignore-signals=TERM); fi

# without its own --no-kill the death of a node would end all agents, and without --kill-on-bad-exit=0 that of one agent
# shellcheck disable=SC2016
srun "${options[@]}" bash -c 'trap : TERM USR1; "${@:2}"; echo $? > "$1/$SLURM_PROCID"' agent "$ended" \
    torchrun --rdzv-backend=elaswave --rdzv-endpoint="$(< "$state/seeds")" --rdzv-id="slurm-$job" \
    --rdzv-conf=leave_status=75 --nnodes="$min_nodes:4096" --nproc-per-node="$workers" --max-restarts=100000 \
    --monitor-interval=0.05 "${program[@]}" || true

# what srun ends with is the worst that became of any agent, also of a job that went on without it
has_ended_with() { grep -qsxE "$1" "$ended"/*; }

# a job that has saved nothing would only begin anew, again and again
can_go_on() {
    grep -qs '"kind":"checkpoint"' "$ELASWAVE_RUNS"/*-"slurm-$job"/events/*.jsonl && return
    grep -qs 'process group' "$ELASWAVE_RUNS"/*-"slurm-$job"/processes/* && ((${SLURM_RESTART_COUNT:-0} < ${MAX_REQUEUES:-20}))
}

if has_ended_with 75 && ! has_ended_with 69; then
    exit 0 # these nodes have left, and the job goes on with those that joined it
fi
[[ -n ${JOIN:-} ]] || rm -rf "$state"
if has_ended_with 0; then
    exit 0
elif ! has_ended_with '143|138|69'; then # SIGTERM, SIGUSR1, or too few nodes are left for an unedited script
    exit 1
elif [[ -z $told && -z ${JOIN:-} ]] && can_go_on; then
    # only the agents got notice: the time is nearly up, or others need the nodes
    scontrol requeue "$SLURM_JOB_ID"
fi
exit 143
