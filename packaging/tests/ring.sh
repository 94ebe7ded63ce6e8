#!/usr/bin/env bash
# The first minute of the README with installed programs: a ring of three, put, get, kill one, get.
#
#   [CLIENT=COMMAND] ring.sh RUNNER...
#
# `RUNNER... storeget a` must run that program in the same process. CLIENT prints the key `a` with a client library.
# The nodes use their default ports and are left running, so run.sh gives this script namespaces of its own.
set -euo pipefail
source "$(dirname "$0")/waiting.sh"
ip link set lo up

nodes=()
for _ in 1 2 3; do
  "$@" storeserver &
  nodes+=($!)
done
has_status() { [[ $("${@:2}" storectl status) == *"$1"* ]]; }
until_true has_status "3 nodes, 3 replicas, may lose 1" "$@"

set -x
"$@" storeput a apple
[ "$("$@" storeget a)" = apple ]

[ "$(cat "/proc/${nodes[0]}/comm")" = storeserver ]
kill -KILL "${nodes[0]}"
wait "${nodes[0]}" || true
[ "$("$@" storeget a)" = apple ]
[ -z "${CLIENT:-}" ] || [ "$("$@" sh -c "$CLIENT")" = apple ]
