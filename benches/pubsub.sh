#!/usr/bin/env bash
# Measures what a message of pub/sub costs rings of 3 and of 12 nodes, with a subscriber at each node. Prints a table for
# docs/reference/redis-pubsub.md.
#
#   bash benches/pubsub.sh
set -euo pipefail
cd "$(dirname "$0")/.."
source benches/servers.sh
message=$(printf 'x%.0s' {1..100})

# The processor time of all nodes so far, in microseconds.
spent() {
  local pid
  for pid in $(cat "$work/nodes.pids"); do cat "/proc/$pid"/task/*/schedstat; done | awk '{ sum += $1 } END { printf "%d", sum / 1000 }'
}
# The share of a core that each node takes without messages.
idle() { # NODES
  local before; before=$(spent)
  sleep 10
  awk "BEGIN { printf \"%.2f %%\", ($(spent) - $before) / 1e5 / $1 }"
}
# Messages per second, and the microseconds that all nodes together spend on one.
publish() { # COUNT CONNECTIONS PIPELINE
  local before rate; before=$(spent)
  rate=$(redis-benchmark -p 9820 --csv -n "$1" -c "$2" -P "$3" publish news "$message" | tail -n 1 | cut -d '"' -f 4)
  awk "BEGIN { printf \"%d/s, %.1f µs\", $rate, ($(spent) - $before) / $1 }"
}

echo '| nodes | one message at a time | 16 connections, 64 at a time | an idle node | the same with subscribers |'
echo '| --- | --- | --- | --- | --- |'
for nodes in 3 12; do
  ring nodes 9820 --memory
  for ((n = 3; n < nodes; n++)); do serve "nodes-$((n + 1))" $((9820 + n)) --ring nodes --peer 127.0.0.1:9820 --memory; done
  await nodes logged nodes $((nodes - 1)) 'joined ring'
  sleep 5
  without=$(idle "$nodes")
  for ((n = 0; n < nodes; n++)); do launch "subscribers-$n" redis-cli -p $((9820 + n)) subscribe news; done
  with=$(idle "$nodes")
  echo "| $nodes | $(publish 20000 1 1) | $(publish 500000 16 64) | $without | $with |"
  if logged nodes 1 'disconnect'; then echo "a subscriber was disconnected" >&2; exit 1; fi
  stop subscribers
  stop nodes
done
