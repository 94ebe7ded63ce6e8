#!/usr/bin/env bash
# Checks the protocol files with buf: their style, and that they don't break clients and nodes of the last release.
#
#   check.sh             checks
#   check.sh release     makes the current files the ones to compare with
#
# released.binpb holds the files of the last release, 0.7.0. They passed this check, so they cover the releases before.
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
"$venv/bin/buf" breaking . --against released.binpb
