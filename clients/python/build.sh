#!/usr/bin/env bash
# Writes the wheel and the sdist to the folder OUT.
set -euo pipefail
source "$(dirname "$0")/tools.sh"

mkdir -p "${1:?usage: build.sh OUT}"
out=$(cd "$1" && pwd)
make_venv "$work/build-venv" grpcio-tools==1.86.0 hatchling==1.33.0 mypy-protobuf==5.1.0 protobuf==7.37.1
PATH=$work/build-venv/bin:$PATH

stage=$(mktemp -d "$work/stage.XXXXXX")
trap 'rm -rf "$stage"' EXIT
copy_checkout "$stage"
cd "$stage/clients/python"
hatchling build --directory "$out"
