#!/usr/bin/env bash
# Compares thrifty with etcd, with Redis, and with a server that does nothing, side by side on this machine. Prints a
# table for docs/performance.md. etcd and Redis are left out if they are not installed.
#
#   bash benches/peers.sh [SECONDS] [ROUNDS]
#
# In each round, every server is measured once, so that they all see the same state of the machine. The table has the
# medians. Everything runs on loopback for a limited time, and the script ends only processes that it started.
set -euo pipefail
cd "$(dirname "$0")/.."
seconds=${1:-5} rounds=${2:-5}
source benches/servers.sh
mkdir "$work/results"

# ---- Servers --------------------------------------------------------------------------------

"$bin/storebench" null --listen 127.0.0.1:9800 2>/dev/null & pids+=($!)
serve one-1 9801 --ring one --bootstrap --memory
ring memory 9810 --memory
ring disk 9820
versions="thrifty $("$bin/storeserver" --version | cut -d' ' -f2)"
etcd='' redis=''
if command -v etcd >/dev/null; then
  etcd=127.0.0.1:9830
  versions+=", etcd $(etcd --version | sed -n 's/etcd Version: //p')"
  etcd_cluster
fi
if command -v redis-server >/dev/null; then
  redis=9850
  versions+=", Redis $(redis-server --version | sed 's/.* v=\([^ ]*\).*/\1/')"
  redis-server --port "$redis" --bind 127.0.0.1 --save '' --appendonly no --dir "$work" >"$work/redis.log" 2>&1 & pids+=($!)
  # A primary with two replicas, all of them on disk.
  for i in 1 2 3; do
    mkdir "$work/redis-$i"
    replica=(); [ "$i" = 1 ] || replica=(--replicaof 127.0.0.1 $((redis + 1)))
    redis-server --port $((redis + i)) --bind 127.0.0.1 --save '' --appendonly yes --appendfsync always \
      --repl-diskless-sync-delay 0 "${replica[@]}" --dir "$work/redis-$i" >"$work/redis-$i.log" 2>&1 & pids+=($!)
  done
fi
sleep 5

# ---- Measurements ---------------------------------------------------------------------------

# note NAME VALUE: adds a result.
note() { echo "$2" >>"$work/results/$1"; }
median() { # NAME
  [ -e "$work/results/$1" ] && sort -n "$work/results/$1" | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'
}
# The processor time of a ring's servers, in hundredths of a second.
ticks() { # RING
  local pid sum=0
  for pid in $(cat "$work/$1.pids"); do
    set -- $(sed 's/.*) //' "/proc/$pid/stat")
    sum=$((sum + ${12} + ${13}))
  done
  echo "$sum"
}
rate() { # NAME OPERATION PORT FLAGS...
  local name=$1 operation=$2 port=$3; shift 3
  note "$name" "$("$bin/storebench" "$operation" --peer "127.0.0.1:$port" --key-bytes 16 --value-bytes 100 \
    --seconds "$seconds" --json "$@" 2>/dev/null | sed 's/.*"requests_per_second":\([0-9]*\).*/\1/')"
}
# The processor time of all servers for each put, in microseconds.
cost() { # RING PORT
  local before
  before=$(ticks "$1")
  rate "$1 put" put "$2" --callers 64 --warmup 0
  note "$1 cost" $((($(ticks "$1") - before) * 10000 / seconds / $(tail -n 1 "$work/results/$1 put")))
}
# The median and the p99 of puts, in microseconds, at half of a rate that was just measured.
latencies() { # NAME PORT
  local report quantile
  report=$("$bin/storebench" put --peer "127.0.0.1:$2" --key-bytes 16 --value-bytes 100 --seconds "$seconds" --json \
    --callers 256 --rate $(($(tail -n 1 "$work/results/$1") / 2)) 2>/dev/null)
  for quantile in p50 p99; do note "$1 $quantile" "$(sed "s/.*\"$quantile\":\([0-9]*\).*/\1/" <<<"$report")"; done
}
etcd_rate() { # NAME OPERATION STORE ADDRESS KEYS CALLERS
  note "$1" "$("$etcd_bench" "$2" "$3" "$4" "$seconds" "$5" "$6" | cut -d' ' -f1)"
}

redis_rate() { # NAME OPERATION PORT REQUESTS_PER_SECOND [CLIENTS]
  note "$1" "$(redis-benchmark -p "$3" -t "$2" -c "${5:-16}" -P 16 -n $((seconds * $4)) -r 100000 -d 100 --csv \
    | tail -n 1 | cut -d, -f2 | tr -d '"' | cut -d. -f1)"
}

for port in 9801 9810 9820; do "$bin/storebench" get --preload --peer "127.0.0.1:$port" --seconds 1 >/dev/null 2>&1; done
for round in $(seq "$rounds"); do
  echo "round $round of $rounds" >&2
  for operation in put get; do
    rate "null $operation" "$operation" 9800 --unary --connections 4
    rate "one unary $operation" "$operation" 9801 --unary --connections 4
    rate "one $operation" "$operation" 9801 --callers 256
    rate "three $operation" "$operation" 9810 --callers 256
  done
  rate "disk unary" put 9820 --unary --connections 4
  rate "disk 256" put 9820 --callers 256
  latencies "three put" 9810
  latencies "disk 256" 9820
  cost memory 9810
  cost disk 9820
  for keys in 1 100000; do etcd_rate "replace $keys" replace thrifty 127.0.0.1:9820 "$keys" 64; done
  if [ -n "$etcd" ]; then
    etcd_rate "etcd 64" put etcd "$etcd" 100000 64
    etcd_rate "etcd 256" put etcd "$etcd" 100000 256
    for keys in 1 100000; do etcd_rate "etcd replace $keys" replace etcd "$etcd" "$keys" 64; done
  fi
  if [ -n "$redis" ]; then
    for operation in set get; do
      redis_rate "redis $operation" "$operation" "$redis" 200000
      redis_rate "one redis $operation" "$operation" 9801 100000
    done
    redis_rate "disk redis set" set 9820 20000 64
    # redis-benchmark can't end each pipeline with WAIT.
    note "redis pipelines" "$("$pipelines" "127.0.0.1:$((redis + 1))" "$seconds" 1)"
  fi
done

# ---- The table ------------------------------------------------------------------------------

row() { # TEXT OURS THEIRS
  local ours theirs
  ours=$(median "$2") theirs=$(median "$3") || return 0
  awk -v t="$1" -v a="$ours" -v b="$theirs" 'BEGIN { printf "| %s | %d | %d | %.2f |\n", t, a, b, a / b }'
}
echo "$(date +%F), $(nproc) cores ($(sed -n 's/^model name.*: //p' /proc/cpuinfo | head -n 1)), $versions"
echo
echo '| measurement | first | second | first / second |'
echo '| --- | --- | --- | --- |'
row 'puts on disk, three nodes, one call each, 64 callers / etcd' 'disk unary' 'etcd 64'
row 'puts on disk, three nodes, Rust client, 256 callers / etcd' 'disk 256' 'etcd 256'
row 'conditional puts on one key / etcd' 'replace 1' 'etcd replace 1'
row 'conditional puts on 100,000 keys / etcd' 'replace 100000' 'etcd replace 100000'
row '`SET` on disk, three nodes, 64 clients, pipelines of 16 / Redis with two replicas and `WAIT 1`' 'disk redis set' \
  'redis pipelines'
row '`SET` in memory, one node, 16 clients, pipelines of 16 / Redis' 'one redis set' 'redis set'
row '`GET` in memory, one node, 16 clients, pipelines of 16 / Redis' 'one redis get' 'redis get'
row 'puts in memory, one node, Rust client, 256 callers / Redis, pipelines of 16' 'one put' 'redis set'
row 'gets in memory, one node, Rust client, 256 callers / Redis, pipelines of 16' 'one get' 'redis get'
row 'puts in memory, one node, one call each / a server that does nothing' 'one unary put' 'null put'
row 'gets in memory, one node, one call each / a server that does nothing' 'one unary get' 'null get'
row 'puts in memory, Rust client, 256 callers: three nodes / one node' 'three put' 'one put'
row 'gets in memory, Rust client, 256 callers: three nodes / one node' 'three get' 'one get'
row 'puts in memory, three nodes, at half of the peak rate, in µs: p99 / median' 'three put p99' 'three put p50'
row 'puts on disk, three nodes, at half of the peak rate, in µs: p99 / median' 'disk 256 p99' 'disk 256 p50'
echo
echo "processor time of all servers for a put at QUORUM, three nodes: $(median 'disk cost') µs on disk," \
  "$(median 'memory cost') µs in memory"

serve million-1 9802 --ring million --bootstrap --memory
resident() { awk '/^VmRSS:/ { printf "%d", $2 / 1024 }' "/proc/${pids[-1]}/status"; }
until grep -q 'started ring' "$work/million-1/log"; do sleep 0.1; done
empty=$(resident)
"$bin/storebench" get --preload --peer 127.0.0.1:9802 --keys 1000000 --key-bytes 16 --value-bytes 100 --seconds 1 \
  >/dev/null 2>&1
echo "memory of a node with 1,000,000 keys of 16 B and values of 100 B: $(resident) MiB ($empty MiB with none)"
