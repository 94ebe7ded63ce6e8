#!/usr/bin/env bash
# Measures listings in order beside those by segment, on three nodes on disk. Prints a table.
#
#   [PROGRAMS=FOLDER] bash benches/listing.sh [KEYS] [ROUNDS]
#
# For PROGRAMS, see servers.sh. That folder also needs storectl.
set -euo pipefail
cd "$(dirname "$0")/.."
keys=${1:-1000000} rounds=${2:-5}
source benches/servers.sh
[ -n "${PROGRAMS:-}" ] || cargo build --quiet --profile "$PROFILE" --bin storectl

ring listing 9890
tool() { "$bin/storectl" --peer 127.0.0.1:9890 --timeout 30s "$@"; }
page() { curl --silent --fail "http://127.0.0.1:9890/v1/kv?limit=100&$1"; }
# Without a terminal and without --yes, this only counts the keys.
by_segment() { tool del --prefix key/ </dev/null 2>&1 || [ $? = 2 ]; }

# Ten folders, and values of 100 bytes.
seq "$keys" | awk '{ printf "{\"key\":\"key/%d/%010d\",\"value\":\"%0100d\"}\n", $1 % 10, $1, 0 }' |
  tool import --concurrency 16 >&2
[ "$(tool ls | LC_ALL=C sort --check --unique && tool ls | wc -l)" = "$keys" ]

row() { # TEXT COMMAND...
  local round began
  for round in $(seq "$rounds"); do
    began=${EPOCHREALTIME/[.,]/}
    "${@:2}" >/dev/null
    echo $(((${EPOCHREALTIME/[.,]/} - began) / 1000))
  done | sort -n | awk -v text="$1" '{ all[NR] = $1 } END { print "|", text, "|", all[int((NR + 1) / 2)], "|", $1, "|" }'
}
echo "| what | median in ms | slowest |"
echo "| --- | --- | --- |"
row 'the first 100 keys of a range, over HTTP' page 'first=key/5'
row 'the same backwards' page 'order=descending&last=key/5'
row 'the same with values' page 'first=key/5&values=true'
row 'ten folders' page 'prefix=key/&delimiter=/'
row 'all keys by segment' by_segment
row 'all keys in order' tool ls
row 'all keys backwards' tool ls --reverse
