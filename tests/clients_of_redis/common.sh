# shellcheck shell=bash
# What the scripts of this folder share. It changes to an empty folder, and ends all background jobs at the exit.

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
binaries=$(cd "${1:-$root/target/debug}" && pwd)
work=$root/target/$(basename "$0" .sh)
host=127.9.8.6
unset "${!THRIFTY_@}" "${!REDIS_@}"

rm -rf "$work/run"
mkdir -p "$work/run"
cd "$work/run"

finish() {
    local code=$?
    kill_jobs
    [ "$code" -eq 0 ] || tail -n 30 ./*.log >&2
}
trap finish EXIT
trap 'exit 130' INT TERM

# spawn COMMAND...: starts a job in a process group of its own, so that its children end with it.
spawn() {
    set -m
    "$@" </dev/null &
    set +m
}

# A job that has a process group of its own ends with all its children.
kill_jobs() {
    local pid
    for pid in $(jobs -p); do
        kill -KILL -- -"$pid" || true
        kill_now "$pid" || wait "$pid" || true
    done 2>/dev/null
}

# kill_now PID: kills the process as a crash would, and waits until it has ended.
kill_now() { kill -KILL "$1" && { wait "$1" || true; }; } 2>/dev/null

# await COMMAND...: waits until the command succeeds.
await() {
    local until=$((SECONDS + 60))
    until "$@"; do
        [ "$SECONDS" -lt "$until" ] || { echo "timed out: $*" >&2; return 1; }
        sleep 0.05
    done
}

# pip_install PACKAGE...: installs them for $python.
python=$work/python/bin/python
pip_install() {
    "$python" -m pip --version >/dev/null 2>&1 || python3 -m venv --clear "$work/python"
    "$python" -m pip install --quiet --disable-pip-version-check "$@"
}

npm_install() {
    npm install --silent --ignore-scripts --no-package-lock --no-audit --no-fund --no-update-notifier \
        --prefix "$work" "$@"
}

# Starts a ring of three. `nodes` has their addresses, and `pids` the process id for each address.
nodes=()
declare -A pids=()
start_ring() {
    nodes=()
    start_node first --bootstrap
    start_node second --peer "${nodes[0]}"
    start_node third --peer "${nodes[0]}"
    await is_complete
}

# start_node NAME OPTION...
start_node() {
    "$binaries/storeserver" --ring "clients-$$" --listen "$host:0" --data-dir "$@" 2>"$1.log" &
    await grep -qs 'listens on' "$1.log"
    nodes+=("$(sed -n 's/.*listens on \([^ ,]*\).*/\1/p' "$1.log")")
    pids[${nodes[-1]}]=$!
}

# redis ADDRESS WORD...: sends a command.
redis() { redis-cli -e -h "${1%:*}" -p "${1##*:}" "${@:2}"; }

# master_at ADDRESS: the master that this node names as a Sentinel.
master_at() { redis "$1" SENTINEL GET-MASTER-ADDR-BY-NAME mymaster | paste -sd:; }

is_complete() {
    local status
    status=$("$binaries/storectl" --peer "${nodes[0]}" status --json 2>storectl.log) &&
        [[ $status == *'"may_lose":1,'* && $status == *'"moving":0,'* ]]
}
