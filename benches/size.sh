#!/usr/bin/env bash
# Fills a node on disk with many gigabytes of 4 KB values, and measures what may depend on the size: the rate of writes,
# the longest pause, the bytes written to the disk, and how long a start after `kill -9` takes. Then a second node joins,
# while clients send 2,000 requests a second.
#
# The data goes into a new folder under the given one, which needs 2.5 times the space. The folder is deleted afterwards.
# The script ends only processes that it started.
#
#   [PROGRAMS=FOLDER] bash benches/size.sh [GIGABYTES] [FOLDER]
#
# With PROGRAMS, cargo builds nothing. That folder must have storeserver, storebench and storeget.
set -euo pipefail
gb=${1:-20} folder=$(realpath "${2:-.}")
bin=$(realpath -m "${PROGRAMS:-$(dirname "$0")/../target/release}")
cd "$(dirname "$0")/.."
[ -n "${PROGRAMS:-}" ] || cargo build --quiet --release --bin storeserver --bin storebench --bin storeget
work=$(mktemp -d -p "$folder") peer=127.0.0.1:9840 pids=()
finish() {
  for pid in "${pids[@]}"; do kill -9 "$pid" 2>/dev/null || true; done
  wait 2>/dev/null || true
  rm -rf "$work"
}
trap finish EXIT
now() { date +%s%N; }
serve() { # NUMBER FLAGS...: starts a node, and waits until it serves
  local log=$work/log-$1
  "$bin/storeserver" --port $((9839 + $1)) --ring size --data-dir "$work/$1" "${@:2}" 2>"$log" & pids+=($!)
  until grep -qE 'started ring|joined ring|resuming' "$log"; do
    kill -0 "${pids[-1]}" || { cat "$log" >&2; exit 1; }
    sleep 0.01
  done
}
row() { printf '| %s | %s |\n' "$@"; }

per_gb=250000
serve 1 --bootstrap
node=${pids[-1]}
"$bin/storebench" put --peer $peer --keys 1000000000 --value-bytes 4000 --callers 256 --warmup 0 \
  --requests $((gb * per_gb)) >"$work/result" 2>"$work/progress"
row "result of one node with $gb GB" value
row "---" "---"
# The progress has lines like "storebench: measure: 4 s, 95,529 requests, 24,794/s".
tr -d , <"$work/progress" | awk -v per=$per_gb -v last=$gb '
  /measure:/ { at = int($5 / per) + 1; seconds[at] += $3 - before; sent[at] += $5 - done; before = $3; done = $5 }
  function rate(from, to,  n, s) { for (; from <= to; from++) { n += sent[from]; s += seconds[from] } return s ? int(n / s) : "-" }
  END { printf "| puts/s in the second and third GB | %s |\n| puts/s in the last two GB | %s |\n", rate(2, 3), rate(last - 1, last) }'
row "the longest wait for a put" "$(sed -n 's/^latency.*max *//p' "$work/result")"
row "bytes written to the disk / bytes of the values" "$(awk -v gb="$gb" '/^write_bytes/ { printf "%.2f", $2 / gb / 1e9 }' /proc/"$node"/io)"
kill -9 "$node" && wait "$node" 2>/dev/null || true
begun=$(now)
serve 1
until [[ $("$bin/storeget" --peer $peer nothing 2>&1) == *"no value"* ]]; do sleep 0.01; done
row "start after kill -9" "$((($(now) - begun) / 1000000)) ms"
begun=$(now)
"$bin/storebench" mix --peer $peer --keys 100000 --value-bytes 4000 --rate 2000 --seconds 20 --warmup 3 2>/dev/null >"$work/mix" &
mix=$!
serve 2 --peer $peer
row "a second node joins" "$((($(now) - begun) / 1000000000)) s"
wait $mix
row "latency of 2,000 requests/s meanwhile" "$(sed -n 's/^latency *//p' "$work/mix")"
