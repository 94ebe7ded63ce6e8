#!/usr/bin/env bash
# Checks the protocol files with buf: their style, and that they don't break clients and nodes of the last release.
#
#   check.sh             checks
#   check.sh release     makes the current files the ones to compare with
#
# released.binpb holds the files of the last release, 0.7.0.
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

# Generated code keeps all its names, except these. Only nodes exchanged them, and those of 0.7.0 send them to no newer
# node; `full_keys` was a warning for `storectl doctor`. buf can exempt only whole files.
# Empty this list with each release.
removed=(
    'field "2" with name "write" on message "Question" was deleted'
    'field "3" with name "read" on message "Question" was deleted'
    'field "5" with name "page" on message "Question" was deleted'
    'field "6" with name "prepare" on message "Question" was deleted'
    'field "7" with name "trace_high" on message "Question" was deleted'
    'field "8" with name "trace_low" on message "Question" was deleted'
    'field "18" with name "full_keys" on message "Health" was deleted'
    'message "FullKey" was deleted'
    'message "WriteQuestion" was deleted'
    'message "ReadQuestion" was deleted'
    'message "PrepareQuestion" was deleted'
)
# With the exit code 100, buf has run and lists what it has found.
breaks=$("$venv/bin/buf" breaking . --against released.binpb) || [ $? = 100 ]
for allowed in "${removed[@]}"; do
    breaks=$(sed "/:Previously present $allowed/d" <<<"$breaks")
done
if [ -n "$breaks" ]; then
    echo "$breaks" >&2
    exit 1
fi
