#!/usr/bin/env bash
# Installs the Python client of this checkout, or that of a commit, and prints its interpreter:
# `.ci/python_client.sh [COMMIT]`. That of a commit is built once.
set -euo pipefail
source "$(dirname "$0")/../clients/python/tools.sh"

checkout=$root folder=$work/installed
if [ $# -gt 0 ]; then
    commit=$(git -C "$root" rev-parse --verify "$1^{commit}")
    folder=$root/target/earlier/$commit-python
    checkout=$folder/checkout
fi

if [ $# = 0 ] || ! "$folder/venv/bin/python" -c 'import thrifty' 2>/dev/null; then
    rm -rf "$folder/dist" "$folder/checkout"
    if [ $# -gt 0 ]; then
        mkdir -p "$checkout"
        git -C "$root" archive "$commit" | tar --extract --directory "$checkout"
    fi
    {
        bash "$checkout/clients/python/build.sh" "$folder/dist"
        # All builds get the same libraries. The client does not import grpcio.
        make_venv "$folder/venv" h2==4.4.1 protobuf==7.37.1
        "$folder/venv/bin/pip" install --quiet --no-deps --force-reinstall "$folder"/dist/*.whl
    } >&2
    rm -rf "$folder/checkout"
fi
echo "$folder/venv/bin/python"
