#!/usr/bin/env bash
# Checks the protocol files with buf: their style, and that they don't break clients and tools of the last release.
#
#   check.sh             checks
#   check.sh release     makes the current files the ones to compare with
#
# released.binpb holds the files of the last release, 0.8.0.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
venv=../target/buf

version=1.75.0
if [ "$("$venv/bin/buf" --version 2>/dev/null)" != "$version" ]; then
    python3 -m venv --clear "$venv"
    "$venv/bin/python" -m pip install --quiet --disable-pip-version-check buf-bin=="$version"
fi
if [ "${1:-}" = release ]; then
    exec "$venv/bin/buf" build . --output released.binpb
fi
"$venv/bin/buf" lint .

# Whatever is removed has its number and its name reserved.
"$venv/bin/buf" breaking . --against released.binpb --config '{"version":"v1","breaking":{"use":["WIRE_JSON"]}}'

# Generated code keeps all its names, except those in this list, which only nodes may have exchanged. Each entry is a
# pattern for a line of buf's output, because buf can exempt only whole files. Empty this list with each release.
removed=(
    'RPC "(Confirm|Forget)Garbage" on service "StorePeerService"'
    'message "(Confirm|Forget)Garbage(Request|Response)"'
    'message "(BatchQuestion|Garbage|Granted|KeyedVersion)"'
    'enum "Found"'
    'field .* "found" on message "Report"'
    'field .* "(takes_flat|admits)" on message "LinkHello"'
    'field .* "is_fit" on message "Fitness"'
    'field .* "batch" on message "Question"'
    'field .* "condition" on message "LockStep"'
    'field .* "stamps" on message "Stepped"'
    'field .* "(accepted|superseded|version|no_space|granted|promised|above_ceiling)" on message "Answer"'
)
# With the exit code 100, buf has run and lists what it has found.
breaks=$("$venv/bin/buf" breaking . --against released.binpb) || [ $? = 100 ]
for allowed in "${removed[@]}"; do
    breaks=$(sed -E "/:Previously present $allowed was deleted/d" <<<"$breaks")
done
if [ -n "$breaks" ]; then
    echo "$breaks" >&2
    exit 1
fi
