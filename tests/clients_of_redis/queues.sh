#!/usr/bin/env bash
# Runs Celery, RQ, BullMQ and Django Channels against a ring of three whose master is killed, and then against one whose
# master hangs. They are clients of Sentinel, with the settings of docs/use/queues.md.
#
#   queues.sh [DIRECTORY OF storeserver AND storectl]      default: target/debug of this repository
#
# It needs Python, Node and redis-cli, and writes only to target/queues.
#
# The workers run throughout, and wait at the master when it fails. Each step of a library is a program of its own:
#
#   check    runs jobs with results, delays and retries
#   fill     leaves a backlog in a queue that has no worker
#   delay    leaves a job that is due soon
#   resume   waits for that job, works off the start of the backlog, and counts the rest
#
# So no push is in flight during the fault, and all counts are exact. `just queues` has faults under load.
set -euo pipefail
source "$(dirname "$0")/common.sh"
export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$here/queues
unset "${!CELERY_@}" "${!RQ_@}" "${!DJANGO_@}"

pip_install 'celery[redis]==5.*' 'rq==3.*' 'channels==4.*' 'channels-redis==4.*' 'redis==8.*'
npm_install bullmq@6 ioredis@6
# Node looks for modules beside the script.
cp "$here/queues/with_bullmq.mjs" "$work/"

# step NAME: runs this step of all libraries at once.
step() {
    local library pid programs=()
    for library in celery rq channels; do
        spawn timed "$library" "$1" "$python" -c "import with_$library; with_$library.$1()"
        programs+=($!)
    done
    spawn timed bullmq "$1" node "$work/with_bullmq.mjs" "$1"
    for pid in "${programs[@]}" $!; do wait "$pid"; done
}

# timed LIBRARY STEP COMMAND...
timed() {
    local began=$SECONDS
    timeout --foreground 180 "${@:3}" >>"$1.log" 2>&1 || { echo "$2 of $1 has failed" >&2; return 1; }
    printf '%6d s  %s of %s\n' $((SECONDS - began)) "$2" "$1"
}

# supervise COMMAND...: restarts a worker after the fault. Those of Celery and RQ may end then, also with Redis.
supervise() {
    "$@" || true
    while [ -e failed ]; do "$@" || true; done
}

start_workers() {
    spawn supervise "$python" -m celery --app with_celery worker --concurrency 2 >celery-worker.log 2>&1
    spawn supervise "$python" -m rq.cli worker --config with_rq --with-scheduler --worker-ttl 16 \
        --maintenance-interval 5 >rq-worker.log 2>&1
    spawn node "$work/with_bullmq.mjs" work >bullmq-worker.log 2>&1
}

has_replaced() {
    local node
    for node in "${nodes[@]}"; do
        [ "$node" = "$1" ] || [ "$(master_at "$node")" != "$1" ] || return 1
    done
}

# outlive SIGNAL BACKLOG: a new ring, whose master gets the signal while each library has so many waiting jobs.
outlive() {
    echo "SIG$1, with backlogs of $2 jobs"
    mkdir "$work/run/$1"
    cd "$work/run/$1"
    start_ring
    export SENTINELS=${nodes[*]} BACKLOG=$2
    step fill
    start_workers
    step check
    step delay

    local master
    master=$(master_at "${nodes[0]}")
    touch failed
    if [ "$1" = KILL ]; then kill_now "${pids[$master]}"; else kill -"$1" "${pids[$master]}"; fi
    await has_replaced "$master"

    step resume
    step check
    kill_jobs
}

outlive KILL 100000
outlive STOP 2000
