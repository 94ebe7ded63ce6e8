#!/usr/bin/env bash
# Sets up the clients and tests them with a server.
#
#   test.sh [DIRECTORY OF storeserver]      default: target/debug of this repository
#
# It writes only to target/clients and target/libraries, but prepare.sh may install programs.
set -euo pipefail

passed=0 failed=0 pids=()

finish() {
    local code=$?
    trap - EXIT
    for pid in "${pids[@]}"; do kill -KILL "$pid" 2>/dev/null || true; done
    [ "$code" -eq 0 ] || [ "$failed" -gt 0 ] || failed=1
    echo "$passed passed, $failed failed"
    [ "$failed" -eq 0 ] || exit 1
}
trap finish EXIT
trap 'exit 130' INT TERM

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
binaries=$(cd "${1:-$root/target/debug}" && pwd)
work=$root/target/clients
# Delete the logs of an earlier run, since this script reads addresses from logs.
rm -rf "$work/logs"
mkdir -p "$work/logs" "$work/node"

export PYTHONDONTWRITEBYTECODE=1
# Without this, gRPC would use a proxy even for these addresses.
export no_grpc_proxy=127.9.8.7
# Environment variables must not change the server's options.
unset "${!THRIFTY_@}"

# ---- Dependencies ---------------------------------------------------------------------------

bash "$here/prepare.sh"
python=$work/python/bin/python

# The recipes and watches use our packages. Python imports straight from the wheel.
rm -rf "$work/packages"
bash "$root/clients/python/build.sh" "$work/packages"
bash "$root/clients/node/build.sh" "$work/packages"
python_with_package=(env "PYTHONPATH=$(echo "$work"/packages/*.whl)" "$python")

# Node looks for modules beside the script, so the script is copied to them. The copy is as many folders deep as the
# original, so that it finds proto/ in the same way.
cp "$here"/node/{package.json,*.mjs} "$work/node/"
mkdir -p "$work/redis"
cp "$root/tests/clients_of_redis/check.mjs" "$work/redis/"
npm_install() { npm install --silent --ignore-scripts --no-package-lock --no-audit --no-fund --no-update-notifier "$@"; }
(cd "$work/node" && npm_install --no-save "$work"/packages/*.tgz)
(cd "$work/redis" && npm_install --prefix . redis@6)

# ---- Helpers --------------------------------------------------------------------------------

python_client() { "$python" "$here/python/client.py" "$@"; }
node_client() { node "$work/node/client.mjs" "$@"; }
go_client() { "$work/go/client" "$@"; }
cpp_client() { "$work/cpp/client" "$@"; }
cpp_routing_client() { "$work/cpp/routing" "$@"; }

# check NAME CODE STDOUT COMMAND...: checks that the command exits with this code and prints exactly this.
check() {
    local name=$1 code=$2 expected=$3 got=0 out
    shift 3
    # Without the dot, the shell would remove newlines at the end.
    out=$({ "$@" 2>"$work/logs/stderr" || got=$?; printf '.%s' "$got"; })
    if [ "$out" = "$expected.$code" ]; then
        passed=$((passed + 1))
    else
        failed=$((failed + 1))
        echo "FAILED: $name: expected '$expected.$code', got '$out' (stdout.code)"
        cat "$work/logs/stderr"
    fi
}

# fed TEXT COMMAND...: runs the command with this text on stdin, after printf has replaced its escapes.
fed() { printf "$1" | "${@:2}"; }

# sorted COMMAND...: sorts the command's output.
sorted() { "$@" | LC_ALL=C sort; }

# codes COMMAND...: prints the first word of each line of the command's output.
codes() { "$@" | cut -d ' ' -f 1 | tr '\n' ' '; }

# address PID LOG: waits until the process has logged its address, and prints it.
address() {
    local pid=$1 log=$2 found
    local until=$((SECONDS + 30))
    while [ "$SECONDS" -lt "$until" ]; do
        # The log may not exist yet.
        found=$(sed -n 's/.*listens on \([^ ,]*\).*/\1/p' "$log" 2>/dev/null || true)
        if [ -n "$found" ]; then
            echo "$found"
            return
        fi
        kill -0 "$pid" 2>/dev/null || break
        sleep 0.05
    done
    echo "the process did not log its address:" >&2
    cat "$log" >&2 || true
    return 1
}

# stop PID: asks the process to stop, and returns its exit code. A subshell can't call this, since it can't wait for
# PID.
stop() {
    local pid=$1 until=$((SECONDS + 30))
    kill -TERM "$pid"
    while kill -0 "$pid" 2>/dev/null; do
        [ "$SECONDS" -lt "$until" ] || kill -KILL "$pid"
        sleep 0.05
    done
    wait "$pid"
}

# ---- A server, and the clients --------------------------------------------------------------

# With --bootstrap and its own name, this ring stays apart from other rings on this machine.
"$binaries/storeserver" --memory --listen 127.9.8.7:0 --bootstrap --ring "clients-test-$$" 2>"$work/logs/storeserver" &
server=$!
pids+=("$server")
at=$(address "$server" "$work/logs/storeserver")

# The server listens a moment before it is ready. Until then, requests fail with code 3.
until_ready=$((SECONDS + 30)) code=0
while [ "$SECONDS" -lt "$until_ready" ]; do
    code=0
    node_client "$at" get nothing 2>"$work/logs/stderr" || code=$?
    [ "$code" -eq 3 ] || break
    sleep 0.05
done
[ "$code" -eq 1 ] || { cat "$work/logs/stderr" >&2; exit 1; }

for client in python node go cpp cpp_routing; do
    run=${client}_client
    check "$client: get of what is missing" 1 '' "$run" "$at" get "$client key"
    check "$client: put" 0 '' "$run" "$at" put "$client key" 'a value: Größe 5'
    check "$client: get" 0 'a value: Größe 5' "$run" "$at" get "$client key"
    check "$client: put once more" 0 '' "$run" "$at" put "$client key" ''
    check "$client: get of nothing" 0 '' "$run" "$at" get "$client key"
    check "$client: del" 0 '' "$run" "$at" del "$client key"
    check "$client: get of what was deleted" 1 '' "$run" "$at" get "$client key"
    check "$client: del once more" 0 '' "$run" "$at" del "$client key"
    check "$client: a key that is refused" 2 '' "$run" "$at" get ''
    check "$client: no command" 2 '' "$run" "$at"
    check "$client: no value" 2 '' "$run" "$at" put key
    check "$client: put for an hour" 0 '' "$run" "$at" put --ttl-ms 3600000 brief value
    check "$client: get within the hour" 0 value "$run" "$at" get brief
    check "$client: put for a millisecond" 0 '' "$run" "$at" put --ttl-ms 1 brief value
    check "$client: get after it" 1 '' "$run" "$at" get brief
    check "$client: put for no time" 2 '' "$run" "$at" put --ttl-ms 0 brief value
    check "$client: put for no number" 2 '' "$run" "$at" put --ttl-ms -1 brief value
    check "$client: no node" 3 '' "$run" 127.9.8.7:1 get key
done

for client in cpp cpp_routing; do
    run=${client}_client
    check "$client: batch of writes" 0 $'0 done\n0 done\n0 done\n' \
        fed "put $client/1 one\nput $client/2 Größe 5\nput $client/3 " "$run" "$at" batch
    check "$client: batch" 1 $'0 Größe 5\n0 \n1 NOT_FOUND: no such key\n0 done\n' \
        fed "get $client/2\nget $client/3\nget $client/4\ndel $client/1\n" "$run" "$at" batch
    check "$client: batch with one that is refused" 2 '' fed "del $client/2\nget $client/2 3\n" "$run" "$at" batch
    check "$client: ls" 0 "$client/2"$'\n'"$client/3"$'\n' sorted "$run" "$at" ls "$client/"
    check "$client: ls of nothing" 0 '' "$run" "$at" ls "$client//"
done

go_client "$at" put ann 100
check 'go: transfer' 0 $'70 30\n' go_client "$at" transfer ann bob 30
check 'go: transfer of too much' 4 '' go_client "$at" transfer ann bob 71
go_client "$at" put bob 'no number'
check 'go: transfer to what is no number' 2 '' go_client "$at" transfer ann bob 1
check 'go: transfers that fail change nothing' 0 70 go_client "$at" get ann

check 'put by Python' 0 '' python_client "$at" put 'ключ/1' 'by Python 鍵'
check 'get by Node' 0 'by Python 鍵' node_client "$at" get 'ключ/1'
check 'put by Node' 0 '' node_client "$at" put 'ключ/1' 'by Node 鍵'
check 'get by Python' 0 'by Node 鍵' python_client "$at" get 'ключ/1'
check 'get by the owner' 0 'by Node 鍵' cpp_routing_client "$at" get 'ключ/1'
check 'put by C++' 0 '' cpp_routing_client "$at" put 'ключ/1' 'by C++ 鍵'
check 'get by Node of what C++ put' 0 'by C++ 鍵' node_client "$at" get 'ключ/1'
check 'get by C++' 0 'by C++ 鍵' cpp_client "$at" get 'ключ/1'
check 'del by Node' 0 '' node_client "$at" del 'ключ/1'
check 'get of what Node deleted' 1 '' python_client "$at" get 'ключ/1'

check 'the routing test in C++' 0 '' "$work/cpp/test_routing" "$root/testdata/ring_vectors.json" "$at"

check 'redis-py' 0 '' "$python" "$root/tests/clients_of_redis/check.py" "$at"
check 'node-redis' 0 '' node "$work/redis/check.mjs" "$at"
check 'libraries for Redis, while a node is killed' 0 '' bash "$root/tests/clients_of_redis/libraries.sh" "$binaries"

# ---- Recipes --------------------------------------------------------------------------------

python_recipes=("${python_with_package[@]}" "$here/python/recipes.py" "$at")
node_recipes=(node "$work/node/recipes.mjs" "$at")
rust_recipes=("$binaries/examples/recipes" "$at")

# says COUNT PATTERN LOG...: waits until these logs together have this many lines with the pattern, and prints the last word
# of each.
says() {
    local count=$1 pattern=$2 until=$((SECONDS + 60)) lines
    shift 2
    while [ "$SECONDS" -lt "$until" ]; do
        # The logs may not exist yet.
        lines=$(cat "$@" 2>/dev/null | sed -n "s/$pattern //p" || true)
        [ "$(grep -c . <<<"$lines")" -lt "$count" ] || { sort -n <<<"$lines"; return; }
        sleep 0.05
    done
    echo "no $count lines with '$pattern' in $*" >&2
    return 1
}

languages=(python node rust)
for language in "${languages[@]}"; do
    declare -n run=${language}_recipes
    log=$work/logs/job-$language
    # This job lasts until the others have tried, however long they take to start.
    "${run[@]}" job "long-$language" 3600 >"$log" 2>&1 &
    working=$!
    pids+=("$working")
    says 1 'runs with token' "$log" >/dev/null
    for other in "${languages[@]}"; do
        declare -n others=${other}_recipes
        check "$other: a job that $language runs" 1 '' "${others[@]}" job "long-$language" 0
    done
    stop "$working" || true
    code=0
    token=$("${run[@]}" job "backup-$language" 1 | sed 's/runs with token //') || code=$?
    check "$language: the job ends" 0 '' test "$code" -eq 0
    next=$("${run[@]}" job "backup-$language" 0 | sed 's/runs with token //')
    check "$language: the next token is greater" 0 '' test "$next" -gt "$token"

    for _ in 1 2 3; do check "$language: a request within the limit" 0 '' "${run[@]}" allow "$language" 3; done
    check "$language: a request beyond the limit" 1 '' "${run[@]}" allow "$language" 3

    session=$("${run[@]}" login "$language user")
    for other in "${languages[@]}"; do
        declare -n others=${other}_recipes
        check "$other: a session from $language" 0 "$language user"$'\n' "${others[@]}" visit "$session"
    done
    check "$language: no session" 1 '' "${run[@]}" visit "x$session"
done

# Each leader is killed, and another process takes over.
declare -A candidates=()
logs=("${languages[@]/#/"$work/logs/lead-"}")
for language in "${languages[@]}"; do
    declare -n run=${language}_recipes
    "${run[@]}" lead cluster >"$work/logs/lead-$language" 2>&1 &
    candidates[$language]=$!
    pids+=("$!")
done
for term in 1 2 3; do
    says "$term" 'leads in term' "${logs[@]}" >"$work/logs/terms"
    newest=$(tail -n 1 "$work/logs/terms")
    leader=$(grep -l "term $newest" "${logs[@]}")
    kill -KILL "${candidates[${leader##*-}]}"
    wait "${candidates[${leader##*-}]}" 2>/dev/null || true
done
check 'each of them was the leader' 0 '' test "$(cat "${logs[@]}" | grep -c 'leads in term')" -eq 3

unset -n run others

# ---- Watches --------------------------------------------------------------------------------

python_client "$at" put config/a 1
"${python_with_package[@]}" "$here/python/follow.py" config/ "$at" >"$work/logs/follow-python" 2>&1 &
pids+=("$!")
node "$work/node/follow.mjs" config/ "$at" >"$work/logs/follow-node" 2>&1 &
pids+=("$!")
"$work/go/client" "$at" watch config/ >"$work/logs/follow-go" 2>&1 &
pids+=("$!")
logs=("$work"/logs/follow-{python,node})
check 'go: a watch begins with the current values' 0 $'"1"\n' says 1 '^put "config.a"' "$work/logs/follow-go"
check 'watches begin with the current values' 0 $'config/a=1\nconfig/a=1\n' says 2 '^has' "${logs[@]}"
fed 'del config/a\nput config/b 2\nput config/c 3\n' cpp_client "$at" batch >/dev/null
check 'watches report changes' 0 $'config/c=3\nconfig/c=3\n' says 2 '^has config.b=2' "${logs[@]}"
check 'go: a watch reports puts' 0 $'"3"\n' says 1 '^put "config.c"' "$work/logs/follow-go"
check 'go: a watch reports deletes' 0 $'"config/a"\n' says 1 '^del' "$work/logs/follow-go"

# ---- Failures -------------------------------------------------------------------------------

"$python" "$here/python/faulty.py" >"$work/logs/faulty" 2>&1 &
faulty=$!
pids+=("$faulty")
faulty_at=$(address "$faulty" "$work/logs/faulty")

for client in python node go cpp; do
    run=${client}_client
    for write in 'put KEY value' 'del KEY'; do
        for case in UNAVAILABLE+RetryInfo:3 UNAVAILABLE:5 ABORTED:5 DEADLINE_EXCEEDED:5 INTERNAL:5 \
            RESOURCE_EXHAUSTED:3 INVALID_ARGUMENT:2 UNIMPLEMENTED:2; do
            read -ra words <<<"${write/KEY/${case%:*}}"
            check "$client: ${words[*]}" "${case#*:}" '' "$run" "$faulty_at" "${words[@]}"
        done
    done
    for case in UNAVAILABLE:3 DEADLINE_EXCEEDED:3 NOT_FOUND:1; do
        check "$client: get ${case%:*}" "${case#*:}" '' "$run" "$faulty_at" get "${case%:*}"
    done
done

for case in UNAVAILABLE+RetryInfo:3 UNAVAILABLE:5 DEADLINE_EXCEEDED:5 INVALID_ARGUMENT:2; do
    check "cpp: batch ${case%:*}" "${case#*:}" '' fed "del ${case%:*}\nget a\n" cpp_client "$faulty_at" batch
done
check "cpp: batch of gets" 3 '' fed 'get UNAVAILABLE\nget a\n' cpp_client "$faulty_at" batch
check "cpp: batch without results" 5 '' fed 'get few\nput a b\n' cpp_client "$faulty_at" batch
check "cpp: batch of which items fail" 5 '5 3 1 5 3 2 3 ' codes \
    fed 'put each a\nget ABORTED?\nget NOT_FOUND\ndel ABORTED?\nput UNAVAILABLE a\ndel INVALID_ARGUMENT\nget OUT_OF_RANGE' cpp_client "$faulty_at" batch
check "cpp: batch of which gets fail" 3 '3 3 ' codes fed 'get each\nget ABORTED?\n' cpp_client "$faulty_at" batch
check "cpp: ls of a stream that breaks" 0 '0 1 2 3 4 5 6 7 8 9 the ' codes cpp_client "$faulty_at" ls broken
for case in UNAVAILABLE:3 INVALID_ARGUMENT:2; do
    check "cpp: ls ${case%:*}" "${case#*:}" '' cpp_client "$faulty_at" ls "${case%:*}"
done

# ---- Shutdown -------------------------------------------------------------------------------

code=0
stop "$server" || code=$?
check 'the server stops' 0 '' test "$code" -eq 0
for client in python node go cpp; do
    check "$client: the server is gone" 3 '' "${client}_client" "$at" put key value
done
