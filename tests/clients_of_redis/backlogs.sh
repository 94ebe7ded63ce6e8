#!/usr/bin/env bash
# Checks that BullMQ and RQ catch up with large backlogs of waiting, due, stalled and finished jobs.
#
#   backlogs.sh [DIRECTORY OF storeserver AND storectl [SCENE...]]      default: target/debug of this repository
#
# A scene is named like `bullmq-drain`. The start of a name, such as `rq`, selects all scenes that have it.
#
#   BACKLOG=20000   the jobs of a backlog, at least 100
#   STORE=ring      `redis` runs redis-server instead, which shows whether a scene expects the right result
#
# Each scene gets a new ring of three, and runs even if an earlier one has failed. It ends with a worker that does some
# jobs, and with exact counts. It needs Python and Node, and writes only to target/backlogs.
set -euo pipefail
source "$(dirname "$0")/common.sh"
export PYTHONDONTWRITEBYTECODE=1 BACKLOG=${BACKLOG:-20000}
unset "${!RQ_@}"

store=${STORE:-ring}
[[ $store = ring || $store = redis ]] || { echo "STORE is $store: choose ring or redis" >&2; exit 2; }
[ "$BACKLOG" -ge 100 ] || { echo "BACKLOG is $BACKLOG: the scenes need at least 100 jobs" >&2; exit 2; }
# Seconds for a scene. It only ends one that hangs: BullMQ repeats some failed calls forever.
scene_timeout=900

pip_install 'rq==3.*' 'redis==8.*'
npm_install bullmq@6 ioredis@6
# Node looks for modules beside the script.
cp "$here/backlogs/with_bullmq.mjs" "$work/"

# library NAME [SCENE]: runs a scene of this library, or lists them.
library() {
    case $1 in
        bullmq) timeout --foreground --verbose "$scene_timeout" node "$work/with_bullmq.mjs" "${@:2}" ;;
        rq) timeout --foreground --verbose "$scene_timeout" "$python" "$here/backlogs/with_rq.py" "${@:2}" ;;
    esac
}

start_redis() {
    nodes=("$host:16379")
    redis-server --bind "$host" --port 16379 --save '' >redis.log &
    await grep -qs 'Ready to accept' redis.log
}

# play SCENE: runs in a subshell, whose exit ends the servers, and prints the logs after a failure.
play() {
    mkdir "$1"
    cd "$1"
    trap finish EXIT
    "start_$store"
    ADDRESS=${nodes[0]} library "${1%%-*}" "${1#*-}" >scene.log 2>&1
    [ "$store" = redis ] || await is_complete
}

all=$(for name in bullmq rq; do library "$name" | sed "s/^/$name-/" || exit; done)
scenes=()
[ $# -gt 1 ] || set -- "$binaries" ''
for start in "${@:2}"; do
    found=$(grep -- "^$start" <<<"$all") ||
        { printf 'there is no scene %s: choose from\n%s\n' "$start" "$all" >&2; exit 2; }
    mapfile -t -O "${#scenes[@]}" scenes <<<"$found"
done

failures=0
for scene in "${scenes[@]}"; do
    began=$SECONDS
    spawn play "$scene"
    if wait $!; then
        result=ok
        rm -r "$scene"
    else
        result="FAILED, see $PWD/$scene"
        failures=$((failures + 1))
    fi
    printf '%6d s  %s: %s\n' $((SECONDS - began)) "$scene" "$result" | tee -a results.log
done
[ "$failures" -eq 0 ]
