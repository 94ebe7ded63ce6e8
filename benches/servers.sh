# For benchmarks: builds the programs, and has functions that start servers on loopback. These end with the script.
#
# With PROGRAMS=FOLDER, cargo builds nothing. The folder must have storeserver, storebench and storectl. Comparisons
# with etcd also need the program of benches/etcd, which `cargo bench --no-run --bench etcd` builds below target/release.
if [ -n "${PROGRAMS:-}" ]; then
  bin=$(realpath "$PROGRAMS") built=$bin/build
else
  # This comes first, because it also builds the servers, with features for tests.
  cargo bench --quiet --no-run --bench etcd
  cargo build --quiet --profile "${PROFILE:=release}" --bin storeserver --bin storebench --bin storectl
  target=$(realpath "${CARGO_TARGET_DIR:-target}")
  bin=$target/$PROFILE built=$target/release/build
fi
etcd_bench=$(ls -t "$built"/thrifty/*/out/etcd-* 2>/dev/null | grep -m 1 'etcd-[0-9a-f]*$' || true)
work=$(mktemp -d) pids=()
finish() {
  { kill -9 "${pids[@]}"; wait; } 2>/dev/null || true
  rm -rf "$work"
}
trap finish EXIT

# Waits for up to 30 s until a command succeeds.
await() { # WHAT COMMAND...
  local what=$1 try; shift
  for try in $(seq 300); do
    "$@" 2>/dev/null && return
    sleep 0.1
  done
  echo "$what did not start" >&2; tail "$work/$what"-*/log >&2; exit 1
}
logged() { # NAME COUNT PATTERN
  [ "$(cat "$work/$1"-*/log | grep -c "$3")" -ge "$2" ]
}

# Starts the member NAME-NUMBER of a group of servers, in a folder of its own.
launch() { # NAME-NUMBER COMMAND...
  local name=$1; shift
  mkdir -p "$work/$name"
  (cd "$work/$name" && exec "$@" >log 2>&1) & pids+=($!)
  echo $! >>"$work/${name%-*}.pids"
}
# Ends a group of servers, if it runs.
stop() { # NAME
  local ended pid others=()
  [ -e "$work/$1.pids" ] || return 0
  ended=$(cat "$work/$1.pids")
  { kill -9 $ended; wait $ended; } 2>/dev/null || true
  for pid in "${pids[@]}"; do grep -qx "$pid" <<<"$ended" || others+=("$pid"); done
  pids=("${others[@]}")
  rm -rf "$work/$1.pids" "$work/$1"-*
}
serve() { # NAME PORT FLAGS...
  local name=$1 port=$2; shift 2
  launch "$name" ${preload:+env "LD_PRELOAD=$preload"} "${storeserver:-$bin/storeserver}" --port "$port" "$@"
}
ring() { # NAME FIRST_PORT FLAGS...
  local name=$1 first=$2 i; shift 2
  serve "$name-1" "$first" --ring "$name" --bootstrap "$@"
  for i in 1 2; do serve "$name-$((i + 1))" $((first + i)) --ring "$name" --peer "127.0.0.1:$first" "$@"; done
  await "$name" logged "$name" 2 'joined ring'
}

# Three members of etcd, for clients on the ports 9830 to 9832.
etcd_cluster() {
  local members n name
  members=a=http://127.0.0.1:9840,b=http://127.0.0.1:9841,c=http://127.0.0.1:9842
  n=0
  for name in a b c; do
    launch etcd-$name etcd --name $name --data-dir data --initial-cluster "$members" --initial-cluster-state new \
      --listen-peer-urls "http://127.0.0.1:$((9840 + n))" \
      --initial-advertise-peer-urls "http://127.0.0.1:$((9840 + n))" \
      --listen-client-urls "http://127.0.0.1:$((9830 + n))" --advertise-client-urls "http://127.0.0.1:$((9830 + n))"
    n=$((n + 1))
  done
  await etcd logged etcd 3 'ready to serve client requests'
}

# Starts a ring on disk, and etcd if it is installed. Sets `stores` to their names, and `address` for each.
both_stores() {
  declare -gA address=([thrifty]=127.0.0.1:9820 [etcd]=127.0.0.1:9830)
  stores=(thrifty)
  if command -v etcd >/dev/null; then
    etcd_cluster
    stores+=(etcd)
  fi
  ring thrifty 9820
  sleep 5
}
