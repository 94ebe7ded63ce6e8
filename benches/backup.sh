#!/usr/bin/env bash
# Measures full backups of three nodes on disk, under 1,000 requests a second. Prints a table.
#
#   [PROGRAMS=FOLDER] [EARLIER=STORECTL] bash benches/backup.sh [GIGABYTES] [ROUNDS]
#
# For PROGRAMS, see servers.sh. With EARLIER, that tool also makes a backup of the same ring in each round. The disk needs
# room for five times the data.
set -euo pipefail
cd "$(dirname "$0")/.."
keys=$((${1:-10} * 125000)) rounds=${2:-2}
source benches/servers.sh

ring backup 9870
bench() { "$bin/storebench" "$@" --peer 127.0.0.1:9870 --keys "$keys" --value-bytes 8000 --json 2>>"$work/bench"; }
bench get --preload --seconds 1 >/dev/null

# The most memory that any node has in this field of its status, in MiB.
memory() { for pid in "${pids[@]}"; do awk "/^$1:/ { print int(\$2 / 1024) }" "/proc/$pid/status"; done | sort -n | tail -1; }

# Runs the load for ten seconds at a time, until the command has ended.
row() { # TEXT COMMAND...
  local before began command
  sync
  before=$(memory VmRSS) began=$SECONDS
  for pid in "${pids[@]}"; do echo 5 >"/proc/$pid/clear_refs"; done
  rm -f "$work/took"
  { "${@:2}" >/dev/null 2>"$work/said" || cat "$work/said" >&2; echo $((SECONDS - began)) >"$work/took"; } & command=$!
  until [ -e "$work/took" ]; do bench mix --rate 1000 --callers 1000 --warmup 0; done |
    python3 -c '
import json, sys
runs = [json.loads(line) for line in sys.stdin]
worst = lambda name: max(run["latency_us"][name] for run in runs) / 1000
failed, unsent = sum(sum(run["errors"].values()) for run in runs), sum(run["unsent"] for run in runs)
print(failed, unsent, round(worst("p99")), round(worst("max")), sep=" | ")' >"$work/load"
  wait "$command"
  echo "| $1 | $(cat "$work/took") | $(cat "$work/load") | $(($(memory VmHWM) - before)) |"
  rm -rf "$work/saved"
}
backup() { "$1" --peer 127.0.0.1:9870 backup "$work/saved" "${@:2}"; }

# Each tool is ended as soon as it has begun to save.
snapshots() {
  local tool
  for _ in $(seq 10); do
    "$bin/storectl" --peer 127.0.0.1:9870 backup --one-moment "$work/saved" & tool=$!
    until compgen -G "$work/saved/*.jsonl"; do kill -0 "$tool" || return; sleep 0.01; done
    kill "$tool" && wait "$tool" || rm -r "$work/saved"
    sleep 2
  done
}

echo "| what | seconds | failed requests | not sent in time | worst p99 of ten seconds, ms | longest wait, ms | more memory of a node, MiB |"
echo "| --- | --- | --- | --- | --- | --- | --- |"
row 'no backup' sleep 30
for _ in $(seq "$rounds"); do
  row 'a backup' backup "$bin/storectl" --one-moment
  [ -z "${EARLIER:-}" ] || row 'a backup with the earlier tool' backup "$EARLIER"
done
row 'ten times only the snapshots' snapshots
