#!/usr/bin/env bash
# Ends a random worker of the compose job with SIGKILL, or the whole host that is named: docker/kill.sh [host1..host4]
set -euo pipefail

compose=(docker compose --file "$(dirname "$0")/compose.yaml")

if (($# > 0)); then
    echo "killing $1 and all that runs on it"
    "${compose[@]}" kill --signal=SIGKILL "$1"
    echo "bring it back with: ${compose[*]} up --detach $1"
    exit
fi

host=host$((RANDOM % 4 + 1))
# process 1 is the host's agent, and a worker writes events under its rank, which a spare lacks; the image has no ps
# shellcheck disable=SC2016
"${compose[@]}" exec --no-TTY "$host" bash -c '
    for process in /proc/[0-9]*; do
        if grep --quiet "^PPid:.1$" "$process/status" && readlink "$process"/fd/* | grep --quiet /events/rank-; then
            workers+=("${process##*/}")
        fi
    done 2> /dev/null
    victim=${workers[RANDOM % ${#workers[@]}]}
    echo "killing process $victim on $(hostname)"
    kill -KILL "$victim"'
