# For benchmarks: builds the programs, and has functions that start servers on loopback. These end with the script.
cargo build --quiet --profile "${PROFILE:=dist}" --bin storeserver --bin storebench
cargo bench --quiet --no-run --bench etcd --bench pipelines
target=$(realpath "${CARGO_TARGET_DIR:-target}")
bin=$target/$PROFILE
bench() { ls -t "$target/release/deps/$1"-* | grep -v '\.d$' | head -n 1; }
etcd_bench=$(bench etcd) pipelines=$(bench pipelines)
work=$(mktemp -d) pids=()
finish() { for pid in "${pids[@]}"; do kill -9 "$pid" 2>/dev/null || true; done; wait 2>/dev/null || true; rm -rf "$work"; }
trap finish EXIT

serve() { # NAME PORT FLAGS...
  local name=$1 port=$2; shift 2
  mkdir -p "$work/$name"
  (cd "$work/$name" && exec "$bin/storeserver" --port "$port" "$@" 2>log) & pids+=($!)
  echo $! >>"$work/${name%-*}.pids"
}
ring() { # NAME FIRST_PORT FLAGS...
  local name=$1 first=$2; shift 2
  serve "$name-1" "$first" --ring "$name" --bootstrap "$@"
  for i in 1 2; do serve "$name-$((i + 1))" $((first + i)) --ring "$name" --peer "127.0.0.1:$first" "$@"; done
  for i in $(seq 300); do
    [ "$(cat "$work/$name"-*/log | grep -c 'joined ring')" -ge 2 ] && return
    sleep 0.1
  done
  echo "the ring $name did not form" >&2; cat "$work/$name"-*/log >&2; exit 1
}

# Three members of etcd, for clients on the ports 9830 to 9832.
etcd_cluster() {
  local members n name
  members=a=http://127.0.0.1:9840,b=http://127.0.0.1:9841,c=http://127.0.0.1:9842
  n=0
  for name in a b c; do
    etcd --name $name --data-dir "$work/etcd-$name" --initial-cluster "$members" --initial-cluster-state new \
      --listen-peer-urls "http://127.0.0.1:$((9840 + n))" --initial-advertise-peer-urls "http://127.0.0.1:$((9840 + n))" \
      --listen-client-urls "http://127.0.0.1:$((9830 + n))" --advertise-client-urls "http://127.0.0.1:$((9830 + n))" \
      >"$work/etcd-$name.log" 2>&1 & pids+=($!)
    n=$((n + 1))
  done
}
