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
cd "$stage"
cp -R "$here"/{pyproject.toml,README.md,src} "$root"/LICENSE-{APACHE,MIT} .
sed -n '/^\[workspace.package\]/,/^\[/s/^version =/__version__ =/p' "$root/Cargo.toml" >src/thrifty/_version.py
repository=$(sed -n '/^repository = "/{s/^[^"]*"\([^"]*\)".*/\1/p;q;}' "$root/Cargo.toml")
if [[ -n $repository ]]; then
    printf '\n[project.urls]\nRepository = "%s"\n' "$repository" >>pyproject.toml
fi

python -m grpc_tools.protoc -I "$root/proto" "$root"/proto/thrifty/*/v1/*.proto \
    --python_out=src --grpc_python_out=src --mypy_out=quiet:src --mypy_grpc_out=quiet:src
touch src/thrifty/{group,location,store}/{,v1/}__init__.py

# Generated modules refuse libraries that are older than their generator, although they use nothing new. Without these
# checks, the versions in pyproject.toml apply. test.sh tries the oldest ones.
for module in src/thrifty/*/v1/*_pb2*.py; do
    sed -e '/import runtime_version/d' -e '/^_runtime_version.Validate/,/^)/d' \
        -e '/^GRPC_GENERATED_VERSION/,/^    )/d' "$module" >edited
    mv edited "$module"
done

hatchling build --directory "$out"
