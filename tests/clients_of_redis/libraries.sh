#!/usr/bin/env bash
# Runs popular libraries for Redis, with their default settings, against a ring of three that loses a node.
#
#   libraries.sh [DIRECTORY OF storeserver AND storectl]      default: target/debug of this repository
#
# It needs Python, Node, curl and prometheus-redis-exporter, and writes only to target/libraries.
#
# Each program does half of its work, creates a file, and waits for the file `killed`. So no write is in flight during
# the kill. Such a write may get UNKNOWN, and the outcome would not be exact.
set -euo pipefail
source "$(dirname "$0")/common.sh"

pip_install 'Django==5.*' 'django-redis==7.*' 'Flask-Limiter==4.*' 'limits[redis]==5.*'
npm_install ioredis@5 redis-semaphore@5 redlock@4
# Node looks for modules beside the script.
cp "$here/libraries.mjs" "$work/"

start_ring
at=${nodes[0]}

"$python" "$here/libraries.py" "$at" >python.log 2>&1 &
python_pid=$!
node "$work/libraries.mjs" "$at" >node.log 2>&1 &
node_pid=$!
await test -e python.halfway -a -e node.halfway
kill_now "${pids[${nodes[2]}]}"
touch killed
wait "$python_pid"
wait "$node_pid"

# The exporter doesn't log which port it got for port 0. So it takes the first node's port, at another address.
exporter=127.9.8.5:${at##*:}
prometheus-redis-exporter -redis.addr "redis://$at" -web.listen-address "$exporter" >exporter.log 2>&1 &
await curl --silent --noproxy '*' --output metrics "http://$exporter/metrics"
# libraries.py leaves two keys in database 1, of which one expires.
for line in 'redis_up 1' 'redis_exporter_last_scrape_error{err=""} 0' \
    'redis_db_keys{db="db1"} 2' 'redis_db_keys_expiring{db="db1"} 1'; do
    grep -qxF "$line" metrics || { echo "redis_exporter does not report $line" >&2; exit 1; }
done
