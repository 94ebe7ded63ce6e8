#!/usr/bin/env bash
# Measures how soon watches report writes, with three nodes on disk, and the same for etcd if it is installed. Prints a
# table for benches/README.md.
#
#   bash benches/watch.sh [SECONDS]
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:-10}
source benches/servers.sh

both_stores

row() { # TEXT STORE WHAT KEYS RATE
  local cells
  cells=$("$etcd_bench" "watch-$3" "$2" "${address[$2]}" "$seconds" "$4" "$5" 2>"$work/$2.progress")
  echo "| $1 | $2 | $cells |"
}
# Kills the node that serves the watch, and starts a new one. The client of etcd can't move, so its member stays.
strike() { # STORE
  local port=9820 pid
  [ "$1" = thrifty ] || { pid=$(tail -n 1 "$work/etcd.pids"); disown "$pid"; kill -9 "$pid"; return; }
  for pid in $(cat "$work/thrifty.pids"); do
    if curl -s "http://127.0.0.1:$port/metrics" | grep -x 'thrifty_watches 1' >/dev/null; then break; fi
    port=$((port + 1))
  done
  disown "$pid"
  kill -9 "$pid"
  serve thrifty-4 9823 --ring thrifty --peer 127.0.0.1:9820 --peer 127.0.0.1:9821
}

echo '| load | store | puts/s | put, median | event, median | p99 | longest | missing |'
echo '| --- | --- | --- | --- | --- | --- | --- | --- |'
for store in "${stores[@]}"; do row '1,000 keys, no watch' "$store" nothing 1000 2000; done
for store in "${stores[@]}"; do row '1,000 keys, a watch for each' "$store" keys 1000 2000; done
for store in "${stores[@]}"; do row 'one key' "$store" keys 1 50; done
seconds=$((3 * seconds))
for store in "${stores[@]}"; do
  rm "$work/$store.progress"
  row 'a prefix of 100,000 keys, one node killed' "$store" prefix 100000 1000 & measuring=$!
  until [ -s "$work/$store.progress" ]; do kill -0 "$measuring"; sleep 0.1; done
  sleep 3
  strike "$store"
  wait "$measuring"
done
echo
echo "thrifty with 100,000 keys: $(cat "$work/thrifty.progress"); the new node: $(grep -o 'joined ring.*' "$work/thrifty-4/log")"
