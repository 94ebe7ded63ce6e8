#!/usr/bin/env bash
# Measures transactions on three nodes on disk: beside etcd, beside a conditional write, and beside a plain pipeline of
# Redis commands. Prints the figures for docs/reference/performance.md and benches/README.md.
#
#   [PROGRAMS=FOLDER] [KEYS=100000] bash benches/transactions.sh [SECONDS] [ROUNDS]
#
# For PROGRAMS, see servers.sh. Each round takes every measurement once. The table has the medians of the rounds, and
# the longest wait and the failures of all rounds.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/.."
seconds=${1:-5} rounds=${2:-3} keys=${KEYS:-100000}
command -v etcd >/dev/null || { echo 'etcd is not installed: apt-get install etcd-server' >&2; exit 2; }
source benches/servers.sh
[ -n "$etcd_bench" ] || { echo "$built lacks the program of benches/etcd, see benches/servers.sh" >&2; exit 2; }
rustc --edition 2024 -O -o "$work/pipelines" benches/pipelines.rs
mkdir "$work/results"
etcd_cluster
ring disk 9820

# Each measurement prints its figure, the longest wait in microseconds or `-`, and the number of failures.

storebench() { # FIGURE OPERATION FLAGS...
  local report
  report=$("$bin/storebench" "${@:2}" --peer 127.0.0.1:9820 --preload --seconds "$seconds" --json)
  field() { sed "s/.*\"$1\":\([0-9.]*\).*/\1/" <<<"$report"; }
  echo "$(field "$1") $(field max) $(($(sed 's/.*"errors":{\([^}]*\)}.*/\1/; s/"[a-z_]*"://g; s/,/+/g' <<<"$report")))"
}
transfers() { storebench requests_per_second transfer --callers 64 --keys "$@"; }
in_etcd() { "$etcd_bench" "$1" etcd 127.0.0.1:9830 "$seconds" "$2" 64; }
alone() { storebench p50 "$@" --callers 1 --keys 1000 --value-bytes 1; }
sets() { "$work/pipelines" "$1" 127.0.0.1:9820 "$seconds" "$keys" 1 5000 | awk '{ print $2, "-", $3 / 5000 }'; }

rows=(
  "transfers/s between two of $keys keys, 64 callers / etcd|≥ 1.5|transfers $keys|in_etcd transfer $keys"
  "the same between two of 10 keys / etcd|≥ 1, within 2 s|transfers 10|in_etcd transfer 10"
  "the same / etcd with retries at once||transfers 10|in_etcd transfer-at-once 10"
  "the same by two increments / etcd||transfers 10 --increments|in_etcd transfer 10"
  "one transfer alone / one conditional write, median in µs|≤ 2|alone transfer|alone replace"
  "the same by two increments||alone transfer --increments|alone replace"
  "a \`MULTI\` of 5,000 \`SET\`s / a plain pipeline, median in µs|≤ 5|sets multi|sets set"
)

# Takes a measurement, unless another row has taken it in this round.
measure() { # MEASUREMENT
  touch "$work/results/$1"
  [ "$(wc -l <"$work/results/$1")" -ge "$round" ] || $1 >>"$work/results/$1"
}
for round in $(seq "$rounds"); do
  echo "round $round of $rounds" >&2
  for row in "${rows[@]}"; do
    IFS='|' read -r _ _ first second <<<"$row"
    measure "$first"
    measure "$second"
  done
done

# The median figure, the longest wait in milliseconds, and all failures.
summary() { # MEASUREMENT
  sort -g "$work/results/$1" | awk '
    { all[NR] = $1; failed += $3; if ($2 + 0 > longest) longest = $2 + 0 }
    END { print all[int((NR + 1) / 2)], (longest ? sprintf("%.0f", longest / 1000) : "-"), failed }'
}
echo "$(date +%F), $(nproc) cores, etcd $(etcd --version | sed -n 's/etcd Version: //p')"
echo
echo '| measurement | first | second | first / second | goal | longest wait in ms | failures |'
echo '| --- | --- | --- | --- | --- | --- | --- |'
for row in "${rows[@]}"; do
  IFS='|' read -r text goal first second <<<"$row"
  echo "$(summary "$first") $(summary "$second")" | awk -v text="$text" -v goal="$goal" '{
    ratio = $4 > 0 ? sprintf("%.2f", $1 / $4) : "-"
    printf "| %s | %.0f | %.0f | %s | %s | %s / %s | %d / %d |\n", text, $1, $4, ratio, goal, $2, $5, $3, $6
  }'
done
