#!/usr/bin/env bash
# Measures how fast callers take turns at one lock, with three nodes on disk, and the same for etcd if it is installed.
# Then measures a semaphore. Prints two tables for benches/README.md.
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

echo
echo '| places | workers | jobs/s | with plain locks | longest wait | share of a worker, 100 % is equal |'
echo '| --- | --- | --- | --- | --- | --- |'
for shape in '2 16' '8 16' '8 100' '50 100'; do
  read -r places workers <<<"$shape"
  cells=$("$etcd_bench" semaphore thrifty "${address[thrifty]}" "$seconds" "$places" "$workers")
  echo "| $places | $workers | $cells |"
done
