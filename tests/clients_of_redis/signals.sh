#!/usr/bin/env bash
# Runs programs that need pub/sub against a ring of three, and kills the node that they use: Celery's result backend,
# socket.io's Redis adapter, and Traefik's Redis provider. They find that node as clients of Sentinel.
#
#   signals.sh [DIRECTORY OF storeserver AND storectl]      default: target/debug of this repository
#
# It needs Python, Node, curl, redis-cli, and Traefik or micromamba, and writes only to target/signals.
#
# Each program does half of its work, creates a file, and waits for the file `killed`.
set -euo pipefail
source "$(dirname "$0")/common.sh"
export PYTHONDONTWRITEBYTECODE=1
unset "${!CELERY_@}" "${!TRAEFIK_@}"

pip_install 'celery[redis]==5.*' 'redis==8.*'
npm_install ioredis@6 redis@6 socket.io@4 socket.io-client@4 @socket.io/redis-adapter@8
# Node looks for modules beside the script.
cp "$here/signals.mjs" "$work/"
PATH=$PATH:$work/traefik/bin
command -v traefik >/dev/null || micromamba create --quiet --yes --prefix "$work/traefik" -c conda-forge traefik=3

start_ring
master=$(master_at "${nodes[0]}")
for node in "${nodes[@]}"; do [ "$node" = "$master" ] || survivor=$node; done

# Traefik doesn't log which port it got for port 0. So it takes the master's port, at another address.
proxy=127.9.8.5:${master##*:}
# add_route NAME: Traefik's service `noop` answers with the status 418.
add_route() {
    local router=traefik/http/routers/$1
    redis "$survivor" MSET "$router/rule" "Path(\`/$1\`)" "$router/service" noop@internal >>routes.log
}
has_route() { [ "$(curl --silent --noproxy '*' --output page --write-out '%{http_code}' "http://$proxy/$1")" = 418 ]; }

add_route before-start
traefik --global.checkNewVersion=false --global.sendAnonymousUsage=false --entryPoints.web.address="$proxy" \
    --providers.redis.endpoints="$(IFS=,; echo "${nodes[*]}")" --providers.redis.sentinel.masterName=mymaster \
    >traefik.log 2>&1 &
timeout 120 "$python" "$here/signals.py" "${nodes[@]}" >celery.log 2>&1 &
celery_pid=$!
timeout 120 node "$work/signals.mjs" "$survivor" "${nodes[@]}" >socket.io.log 2>&1 &
socket_io_pid=$!

# Traefik has read the keys once it has this route. So only a notification can bring it the next one.
await has_route before-start
add_route after-start
await has_route after-start
await test -e celery.halfway -a -e socket.io.halfway

kill_now "${pids[$master]}"
touch killed

wait "$celery_pid"
wait "$socket_io_pid"
# Traefik may find the first route when it connects again. The second shows that it has subscribed again.
for route in after-death after-reconnecting; do
    add_route "$route"
    await has_route "$route"
done
