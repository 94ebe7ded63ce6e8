#!/usr/bin/env bash
# Compares thrifty with etcd, with Redis, with a server that does nothing and with an earlier build, side by side on
# this machine. Prints the figures for docs/reference/performance.md and benches/README.md, and says which rows it
# has left out for lack of a program.
#
#   [PROGRAMS=FOLDER] [AGE=SECONDS] [EARLIER=STORESERVER] [TUNED=STORESERVER] \
#     bash benches/peers.sh [SECONDS] [ROUNDS] [ROW...]
#
# Without names of rows, it measures all. For PROGRAMS, see servers.sh. Servers run only from the first row that needs
# them to the last, because dozens of idle ones would take a part of the processor.
#
# The README's section on prefixes has the rows prefix-*, *-in-gets-huge and bitmaps. Its times of one request at a
# time are the rows alone-*, which need a second build, such as EARLIER=target/release/storeserver.
#
# The rings that are compared with Redis and etcd first serve for AGE seconds, 120 by default, and are then scrubbed.
#
# In each round of a row, both sides are measured once, so that they see the same state of the machine. The table has
# the medians. Everything runs on loopback for a limited time, and the script ends only processes that it started.
set -euo pipefail
shopt -s inherit_errexit
cd "$(dirname "$0")/.."
seconds=${1:-5} rounds=${2:-5} chosen=("${@:3}")

# ---- Rows -----------------------------------------------------------------------------------

# A measurement is a function below, the name of its servers, and further arguments.
names=()
declare -A goal first second text
row() { # NAME GOAL FIRST SECOND TEXT
  names+=("$1"); goal[$1]=$2 first[$1]=$3 second[$1]=$4 text[$1]=$5
}
row get-aged '≥ 0.85' 'resp aged get 64 16' 'resp new get 64 16' \
  '`GET` on disk, on a ring that was only read since its scrub / on a new ring'
row get-expiring '≥ 0.7' 'resp expiring get 64 16' 'resp new get 64 16' '`GET` with an expiry / without'
row set '≥ 1.0' 'resp disk set 64 16' 'resp replicas set 64 16 1' \
  '`SET` on disk, three nodes, 64 clients, pipelines of 16 / Redis with two replicas and `WAIT 1`'
row set-few '≥ 0.8' 'resp disk set 4 16' 'resp replicas set 4 16 1' 'the same with 4 clients'
row get '≥ 0.3' 'resp disk get 64 16' 'resp replicas get 64 16' \
  '`GET` on disk, three nodes, 64 clients, pipelines of 16 / Redis, which asks one node'
row hset '' 'hashes disk 64 16' 'hashes replicas 64 16 1' \
  '`HSET` on 100,000 hashes of ten fields, on disk, three nodes, 64 clients, pipelines of 16 / Redis as for `SET`'
row hset-set '≥ 0.33' 'hashes disk 64 16' 'resp disk set 64 16' 'the same / our own `SET`'
row set-large '≥ 0.4' 'resp large set 64 16' 'resp large_replicas set 64 16 1' \
  '`SET` as above, with 64 clients and 2,000,000 keys'
row put '≥ 6' 'rust disk put 256' 'etcd_bench etcd put 100000 256' \
  'puts on disk, three nodes, Rust client, 256 callers / etcd'
row put-unary '≥ 2.5' 'unary disk put' 'etcd_bench etcd put 100000 64' \
  'puts on disk, three nodes, one call each, 64 callers / etcd'
row replace-hot '' 'etcd_bench disk replace 1 64' 'etcd_bench etcd replace 1 64' 'conditional puts on one key / etcd'
row replace '' 'etcd_bench disk replace 100000 64' 'etcd_bench etcd replace 100000 64' \
  'conditional puts on 100,000 keys / etcd'
declare -A of_prefix=([get]='a get of one of ten keys under a prefix' [list]='a repeated listing of these ten'
  [first]='their first listing' [watch]='starting their watch' [put]='a put that 100 such watches see')
for what in get list first watch put; do
  row "prefix-$what" '' "prefix listed $what" "prefix etcd $what" \
    "CPU time of three nodes on disk with 50,000 keys, in µs: ${of_prefix[$what]} / etcd"
done
for what in list watch; do
  row "$what-in-gets" '≤ 10' "prefix listed $what" 'prefix listed get' "${of_prefix[$what]} / a get"
  row "$what-in-gets-huge" '≤ 10' "prefix huge $what" 'prefix huge get' 'the same among 5,000,000 keys'
done
for what in first put; do
  row "earlier-prefix-$what" '' "prefix listed $what" "prefix earlier_listed $what" \
    "${of_prefix[$what]} / the earlier build"
done
row bitmaps '≤ 1.03' 'beside_bitmaps bitmaps' 'resp_cost plain set' \
  'CPU time of three nodes on disk for a `SET`, in ns: beside the bitmaps of 1,000 prefixes / without'
for load in set get; do
  row "tuned-$load" '≤ 0.85' "resp_cost tuned $load" "resp_cost plain $load" \
    "CPU time of three nodes on disk for a \`${load^^}\`, in ns: the tuned build / this one"
  row "earlier-cost-$load" '≤ 1' "resp_cost plain $load" "resp_cost earlier_plain $load" \
    "CPU time of three nodes on disk for a \`${load^^}\`, in ns: this build / the earlier one"
done
row copied '≤ 1' 'copied counted set' 'constant limit 15000' \
  'bytes that three nodes copy for a `SET` on disk / the limit'
row ranking '≤ 15' 'ranking one 20000' 'ranking one 2000' 'a `MULTI` of 20,000 `ZADD`s, in memory, in µs / of 2,000'
row memory-set '≥ 0.7' 'redis_benchmark one set' 'redis_benchmark redis set' \
  '`SET` in memory, one node, 16 clients, pipelines of 16 / Redis'
row memory-get '≥ 0.7' 'redis_benchmark one get' 'redis_benchmark redis get' \
  '`GET` in memory, one node, 16 clients, pipelines of 16 / Redis'
row limiter '≥ 0.5' 'hot disk limiter' 'hot disk incr' \
  '`MULTI INCR EXPIRE EXEC` on one key, on disk, three nodes, 200 clients / `INCR`'
row limiter-script '≥ 0.5' 'hot disk script' 'hot disk incr' 'the same as a script / `INCR`'
row alone-put '≤ 1' 'alone quiet put' 'alone earlier put' \
  'one put at a time, on disk, three nodes, median in µs / the earlier build'
row alone-get '≤ 1' 'alone quiet get' 'alone earlier get' 'the same for a get'
row alone-set '≤ 1' 'alone_resp quiet_one set' 'alone_resp earlier_one set' \
  'the same for `SET` in memory, one node'
for operation in put get; do
  row "earlier-$operation" '≥ 0.98' "rust quiet $operation 64" "rust earlier $operation 64" \
    "${operation}s on disk, three nodes, Rust client, 64 callers / the earlier build"
done
for pair in put:set get:get; do
  operation=${pair%:*}
  row "rust-$operation" '' "rust one $operation 256" "redis_benchmark redis ${pair#*:}" \
    "${operation}s in memory, one node, Rust client, 256 callers / Redis, pipelines of 16"
  row "null-$operation" '' "unary one $operation" "unary null $operation" \
    "${operation}s in memory, one node, one call each / a server that does nothing"
  row "three-$operation" '' "rust memory $operation 256" "rust one $operation 256" \
    "${operation}s in memory, Rust client, 256 callers: three nodes / one node"
done
row tail-memory '' 'latency memory p99' 'latency memory p50' \
  'puts in memory, three nodes, at half of the peak rate, in µs: p99 / median'
row tail-disk '' 'latency disk p99' 'latency disk p50' \
  'puts on disk, three nodes, at half of the peak rate, in µs: p99 / median'
row cost '' 'cost disk' 'cost memory' \
  'processor time of three nodes for a put, 64 callers, in µs: on disk / in memory'
row million '≤ 1' 'resident million' 'constant limit 280' \
  'a node in memory with 1,000,000 keys of 16 B and values of 100 B, in MiB / the limit'

[ ${#chosen[@]} -gt 0 ] || chosen=("${names[@]}")
for name in "${chosen[@]}"; do
  [ -n "${text[$name]:-}" ] || { echo "there is no row $name: choose from ${names[*]}" >&2; exit 2; }
done

# ---- Servers --------------------------------------------------------------------------------

source benches/servers.sh
rustc --edition 2024 -O -o "$work/pipelines" benches/pipelines.rs

declare -A port=([null]=9800 [one]=9801 [million]=9802 [quiet_one]=9803 [earlier_one]=9804 [memory]=9810 [disk]=9820
  [etcd]=9830 [redis]=9850 [replicas]=9851 [large_replicas]=9854 [large]=9860 [quiet]=9870 [earlier]=9880
  [aged]=9883 [new]=9886 [expiring]=9889 [counted]=9892 [listed]=9813 [earlier_listed]=9816 [huge]=9823
  [bitmaps]=9826 [plain]=9863 [tuned]=9866 [earlier_plain]=9873)
keys() { # SERVERS
  case $1 in
    huge) echo 5000000 ;;
    large*) echo 2000000 ;;
    million) echo 1000000 ;;
    *listed | etcd) echo 50000 ;;
    quiet* | earlier | earlier_one) echo 1000 ;;
    *) echo 100000 ;;
  esac
}
versions="thrifty $("$bin/storeserver" --version | cut -d' ' -f2)"

# Says what a measurement lacks, if anything.
lacks() { # FUNCTION SERVERS
  case $2 in
    etcd) command -v etcd >/dev/null || echo 'etcd is not installed' ;;
    redis | *replicas) command -v redis-server >/dev/null || echo 'redis-server is not installed' ;;
    earlier*) [ -x "${EARLIER:-}" ] || echo 'set EARLIER to the storeserver of an earlier build' ;;
    tuned) [ -x "${TUNED:-}" ] || echo 'run `just tuned`, and set TUNED=target/tuned/storeserver' ;;
  esac
  case $1 in
    etcd_bench | prefix) [ -n "$etcd_bench" ] || echo "$built lacks the program of benches/etcd, see benches/servers.sh" ;;
    redis_benchmark) command -v redis-benchmark >/dev/null || echo 'redis-benchmark is not installed' ;;
  esac
}

start() { # SERVERS
  local name=$1 at=${port[$1]} storeserver='' redis=(redis-server --bind 127.0.0.1 --save '') i
  [[ $name != earlier* ]] || storeserver=$(realpath --no-symlinks "$EARLIER")
  [ "$name" != tuned ] || storeserver=$(realpath --no-symlinks "$TUNED")
  case $name in
    null)
      launch null-1 "$bin/storebench" null --listen "127.0.0.1:$at"
      await null bash -c ": </dev/tcp/127.0.0.1/$at" ;;
    *one | million)
      serve "$name-1" "$at" --ring "$name" --bootstrap --memory
      await "$name" logged "$name" 1 'started ring' ;;
    memory) ring "$name" "$at" --memory ;;
    disk | large | quiet | earlier | aged | new | expiring | *listed | huge | bitmaps | *plain | tuned) ring "$name" "$at" ;;
    counted)
      cc -O2 -fno-builtin -shared -fPIC -o "$work/copies.so" benches/copies.c
      preload=$work/copies.so ring "$name" "$at" ;;
    etcd) etcd_cluster ;;
    redis)
      launch redis-1 "${redis[@]}" --port "$at" --appendonly no
      await redis logged redis 1 'Ready to accept' ;;
    *replicas)
      redis+=(--appendonly yes --appendfsync always --repl-diskless-sync-delay 0)
      launch "$name-1" "${redis[@]}" --port "$at"
      for i in 1 2; do launch "$name-$((i + 1))" "${redis[@]}" --port $((at + i)) --replicaof 127.0.0.1 "$at"; done
      await "$name" logged "$name" 2 'sync: Finished with success' ;;
  esac
  case $name in
    etcd) versions+=$'\n'"etcd $(etcd --version | sed -n 's/etcd Version: //p')" ;;
    redis | *replicas) versions+=$'\n'"Redis $(redis-server --version | sed 's/.* v=\([^ ]*\).*/\1/')" ;;
    earlier*) versions+=$'\n'"earlier build $("$storeserver" --version | cut -d' ' -f2)" ;;
  esac
}

# Stores the keys that a measurement uses, once. Clients of Redis and storebench give them different names.
declare -A prepared
prepare() { # FUNCTION SERVERS
  local name=$2 kind=rust
  [ "$1" != constant ] || return 0
  [ -e "$work/$name.pids" ] || start "$name"
  case $1 in
    resp | redis_benchmark | alone_resp | copied | prefix | resp_cost | beside_bitmaps) kind=fill ;;
    hashes) kind=fill-hashes ;;
    hot | etcd_bench | ranking) return ;;
  esac
  [ "$name" != expiring ] || kind=fill-expiring
  [ "$name" != null ] && [ -z "${prepared[$name $kind]:-}" ] || return 0
  prepared[$name $kind]=yes
  echo "storing $(keys "$name") keys in $name" >&2
  if [ "$name" = etcd ]; then
    etcd_bench etcd fill "$(keys etcd)" 0
  elif [ $kind != rust ]; then
    "$work/pipelines" $kind "127.0.0.1:${port[$name]}" 1800 "$(keys "$name")" 64 16 >/dev/null
  else
    seconds=1 storebench "$name" get --preload --warmup 0 >/dev/null
  fi
  [[ $name != *listed && $name != huge ]] || scrub "$name"
  settle "$name"
}
scrub() { "$bin/storectl" scrub --peer "127.0.0.1:${port[$1]}" >/dev/null; }

# Lets these rings serve writes and reads, as far as rows need them, and scrubs those on disk.
age() { # SERVERS...
  local name load loads=() started=()
  for name; do ! is_needed "$name" "${rows[@]}" || started+=("$name"); done
  for name in "${started[@]}"; do
    prepare resp "$name"
    echo "$name serves for ${AGE:=120} s" >&2
    for load in set get; do
      seconds=$AGE round=0 resp "$name" $load 16 16 >/dev/null & loads+=($!)
    done
  done
  for load in "${loads[@]}"; do wait "$load"; done
  for name in "${started[@]}"; do
    [ "$name" = one ] || scrub "$name"
    settle "$name"
  done
}

# The processor time of some servers, in hundredths of a second.
ticks() { # SERVERS
  sed 's|.*|/proc/&/stat|' "$work/$1.pids" | xargs sed 's/.*) //' | awk '{ sum += $12 + $13 } END { print sum }'
}
# Waits for up to 20 s until servers are nearly idle, so that their compactions don't slow down the next measurement.
settle() { # SERVERS
  local before try
  for try in $(seq 100); do
    before=$(ticks "$1")
    sleep 0.2
    [ $(($(ticks "$1") - before)) -gt 3 ] || return 0
  done
}

# ---- Measurements ---------------------------------------------------------------------------

# Each prints one number: requests per second, unless its comment says otherwise.

storebench() { # SERVERS OPERATION FLAGS...
  "$bin/storebench" "$2" --peer "127.0.0.1:${port[$1]}" --keys "$(keys "$1")" --key-bytes 16 --value-bytes 100 \
    --seconds "$seconds" --json "${@:3}" 2>"$work/storebench.log" || { cat "$work/storebench.log" >&2; return 1; }
}
field() { sed "s/.*\"$1\":\([0-9.]*\).*/\1/"; }
rust() { storebench "$1" "$2" --callers "$3" "${@:4}" | field requests_per_second; }
unary() { rust "$1" "$2" 64 --unary --connections 4; }
# The median time, in microseconds.
alone() { storebench "$1" "$2" --callers 1 | field p50; }
# A quantile of the time of puts, in microseconds, at half of the peak rate. All quantiles of a round are of one run.
latency() { # SERVERS QUANTILE
  local report=$work/results/latency-$round peak="rust $1 put 256"
  measure "$peak"
  [ -e "$report" ] ||
    storebench "$1" put --callers 256 --rate "$(awk 'END { print $1 / 2 }' "$work/results/$peak")" >"$report"
  field "$2" <"$report"
}
# The processor time of all servers for each put, in microseconds.
cost() { # SERVERS
  local before rate
  before=$(ticks "$1")
  rate=$(rust "$1" put 64 --warmup 0)
  echo $((($(ticks "$1") - before) * 10000 / seconds / ${rate%.*}))
}
# The memory of a node, in MiB.
resident() { awk '/^VmRSS:/ { print $2 / 1024 }' "/proc/$(cat "$work/$1.pids")/status"; }
constant() { echo "$2"; }

etcd_bench() { # SERVERS OPERATION KEYS CALLERS
  local store=thrifty
  [ "$1" != etcd ] || store=etcd
  "$etcd_bench" "$2" $store "127.0.0.1:${port[$1]}" "$seconds" "$3" "$4" | cut -d' ' -f1
}
# The CPU time of all servers for a request of benches/etcd/prefix.rs, in microseconds.
prefix() { PIDS=$(cat "$work/$1.pids") etcd_bench "$1" "prefix-$2" 0 0; }

# Prints the rate and the median time. Failed requests don't count, and are reported below the table.
pipelines() { # SERVERS LOAD KEYS CLIENTS PIPELINE [WAIT]
  local results
  results=$("$work/pipelines" "$2" "127.0.0.1:${port[$1]}" "$seconds" "${@:3}")
  [ "${results##* }" = 0 ] ||
    echo "round $round: ${results##* } requests of \`$2\` with $4 clients failed at $1" >>"$work/notes"
  echo "${results% *}"
}
resp() { pipelines "$1" "$2" "$(keys "$1")" "${@:3}" | cut -d' ' -f1; }
# The CPU time of all servers for each request, in nanoseconds.
resp_cost() { # SERVERS LOAD
  local before rate
  before=$(ticks "$1")
  rate=$(resp "$1" "$2" 64 16)
  echo $((($(ticks "$1") - before) * 10000000 / seconds / rate))
}
# The same for a `SET`, after listings of 1,000 prefixes. Each written key has one of them.
beside_bitmaps() { # SERVERS
  curl --silent --fail "http://127.0.0.1:${port[$1]}/v1/kv?consistency=all&limit=1&prefix=key:0000000[000-999]" >/dev/null
  resp_cost "$1" set
}
# The median time of a transaction, in microseconds.
ranking() { pipelines "$1" ranking 1000000000 1 "$2" | cut -d' ' -f2; }
# The bytes that all servers copy for each request.
copied() { # SERVERS LOAD
  local before rate
  before=$(all_copied "$1")
  rate=$(resp "$1" "$2" 64 16)
  echo $((($(all_copied "$1") - before) / seconds / rate))
}
all_copied() { cat "$work/$1"-*/copied | od -An -v -w8 -tu8 | awk '{ sum += $1 } END { printf "%.0f\n", sum }'; }
hashes() { resp "$1" hset "${@:2}"; }
hot() { pipelines "$1" "$2" 1 200 1 | cut -d' ' -f1; }
# The median time, in microseconds.
alone_resp() { pipelines "$1" "$2" "$(keys "$1")" 1 1 | cut -d' ' -f2; }
redis_benchmark() { # SERVERS OPERATION
  redis-benchmark -p "${port[$1]}" -t "$2" -c 16 -P 16 -n $((seconds * 200000)) -r "$(keys "$1")" -d 100 --csv \
    | tail -n 1 | cut -d, -f2 | tr -d '"'
}

# Takes a measurement, unless that was done in this round.
measure() { # MEASUREMENT
  local results=$work/results/$1 words=($1)
  touch "$results"
  [ "$(wc -l <"$results")" -lt "$round" ] || return 0
  "${words[@]}" >>"$results"
  [ "${words[0]}" = constant ] || settle "${words[1]}"
}

touch "$work/notes" "$work/table"
rows=()
for name in "${chosen[@]}"; do
  missing=$(lacks ${first[$name]}; lacks ${second[$name]})
  if [ -n "$missing" ]; then
    echo "left out $name: ${missing%%$'\n'*}" | tee -a "$work/notes" >&2
    continue
  fi
  rows+=("$name")
done

# Whether any of these rows needs the servers.
is_needed() { # SERVERS ROW...
  local row
  for row in "${@:2}"; do [[ "${first[$row]} ${second[$row]} " != *" $1 "* ]] || return 0; done
  return 1
}
median() { sort -g "$work/results/$1" | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }

age disk aged one
while [ ${#rows[@]} -gt 0 ]; do
  name=${rows[0]} rows=("${rows[@]:1}")
  echo "measuring $name" >&2
  rm -rf "$work/results" && mkdir "$work/results"
  prepare ${first[$name]}
  prepare ${second[$name]}
  for round in $(seq "$rounds"); do
    measure "${first[$name]}"
    measure "${second[$name]}"
  done
  awk -v row="$name | ${text[$name]}" -v goal="${goal[$name]}" \
    -v a="$(median "${first[$name]}")" -v b="$(median "${second[$name]}")" \
    'BEGIN { printf "| %s | %.0f | %.0f | %s | %s |\n", row, a, b, (b > 0 ? sprintf("%.2f", a / b) : "-"), goal }' \
    >>"$work/table"
  for servers in "${!port[@]}"; do is_needed "$servers" "${rows[@]}" || stop "$servers"; done
done

# ---- The table ------------------------------------------------------------------------------

echo "$(date +%F), $(nproc) cores ($(sed -n 's/^model name.*: //p' /proc/cpuinfo | head -n 1))$(awk \
  '!seen[$0]++ { printf ", %s", $0 }' <<<"$versions")"
echo
echo '| row | measurement | first | second | first / second | goal |'
echo '| --- | --- | --- | --- | --- | --- |'
cat "$work/table"
[ ! -s "$work/notes" ] || { echo; cat "$work/notes"; }
