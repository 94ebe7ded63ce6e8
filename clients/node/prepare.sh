#!/usr/bin/env bash
# Compiles the package in this folder. npm runs it when a project installs the folder, which it only links.
set -euo pipefail
cd "$(dirname "$0")"

# The options override those of the npm that runs this script.
npm ci --prefix . --global=false --include=dev --ignore-scripts
PATH=$PWD/node_modules/.bin:$PATH
rm -rf dist src/wire/generated

# These options must match those in src/wire/protocol.ts.
protos=(../../proto/thrifty/*/v1/*.proto)
proto-loader-gen-types --longs=String --enums=String --defaults --grpcLib=@grpc/grpc-js \
  --outDir=src/wire/generated "${protos[@]}"
node -p 'JSON.stringify(require("protobufjs").loadSync(process.argv.slice(1)))' "${protos[@]}" \
  > src/wire/generated/schema.json
tsc
rm -r dist/wire/generated/{thrifty,*.js} # Modules that have only types compile to empty files.
