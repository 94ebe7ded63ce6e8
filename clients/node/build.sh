#!/usr/bin/env bash
# Writes the npm package, thrifty-kv-VERSION.tgz, to the folder OUT. It builds in a copy of this folder below target.
set -euo pipefail
source "$(dirname "$0")/tools.sh"

mkdir -p "${1:?usage: build.sh OUT}"
out=$(cd "$1" && pwd)
version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
repository=$(sed -n '/^repository = "/{s/^[^"]*"\([^"]*\)".*/\1/p;q;}' "$root/Cargo.toml")

copy_checkout "$work/build"
cd "$work/build/clients/node"
bash prepare.sh
cp "$root"/LICENSE-{APACHE,MIT} .

npm pkg set version="${version:?Cargo.toml has no version}"
if [[ -n $repository ]]; then
  npm pkg set repository.type=git repository.url="$repository" repository.directory=clients/node
fi
npm pkg delete devDependencies prettier scripts
npm pack --pack-destination "$out"
