#!/usr/bin/env bash
# Measures how fast callers take turns at one lock, with three nodes on disk, and the same for etcd if it is installed.
# Prints a table for benches/README.md.
#
#   bash benches/locks.sh [SECONDS]
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:-10}
source benches/servers.sh

both_stores

echo '| callers | store | turns/s | longest wait | CPU time of the nodes for a turn |'
echo '| --- | --- | --- | --- | --- |'
for callers in 1 10 100 1000; do
  for store in "${stores[@]}"; do
    cells=$(PIDS=$(cat "$work/$store.pids") "$etcd_bench" lock "$store" "${address[$store]}" "$seconds" 1 "$callers")
    echo "| $callers | $store | $cells |"
  done
done
