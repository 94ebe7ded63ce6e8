#!/usr/bin/env bash
# Writes the npm package, thrifty-kv-VERSION.tgz, to the folder OUT. It builds in a copy of this folder below target.
set -euo pipefail

mkdir -p "${1:?usage: build.sh OUT}"
out=$(cd "$1" && pwd)
root=$(cd "$(dirname "$0")/../.." && pwd)
build=$root/target/clients/node-package/build
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
repository=$(sed -n '/^repository = "/{s/^[^"]*"\([^"]*\)".*/\1/p;q;}' "$root/Cargo.toml")

rm -rf "$build"
mkdir -p "$build"
cd "$build"
cp -R "$root"/clients/node/{src,.npmrc,*.json,README.md} "$root"/LICENSE-{APACHE,MIT} .
npm ci
PATH=$build/node_modules/.bin:$PATH

# These options must match those in src/wire/protocol.ts.
protos=("$root"/proto/thrifty/*/v1/*.proto)
proto-loader-gen-types --longs=String --enums=String --defaults --grpcLib=@grpc/grpc-js \
  --outDir=src/wire/generated "${protos[@]}"
node -p 'JSON.stringify(require("protobufjs").loadSync(process.argv.slice(1)))' "${protos[@]}" \
  > src/wire/generated/schema.json
tsc
rm -r dist/wire/generated/{thrifty,*.js} # Modules that have only types compile to empty files.

npm pkg set version="${version:?Cargo.toml has no version}"
if [[ -n $repository ]]; then
  npm pkg set repository.type=git repository.url="$repository" repository.directory=clients/node
fi
npm pkg delete devDependencies prettier
npm pack --pack-destination "$out"
