#!/usr/bin/env bash
# Builds all files of a release into target/release-files, and tests them. It publishes nothing:
# see docs/internals/releasing.md.
set -euo pipefail
source "$(dirname "$0")/common.sh"
require_clean_checkout
files=target/release-files unfinished=target/release-files.unfinished
rm -rf "$files" "$unfinished"

step "each crate builds from its package"
# Cargo takes a crate of the same version for unchanged, so it would use what an earlier run has unpacked and built.
rm -rf target/verified "${CARGO_HOME:-$HOME/.cargo}"/registry/src/-*/thrifty-*"-$version"
# Each crate builds its dependencies with its own features, and none of this runs.
CARGO_PROFILE_DEV_OPT_LEVEL=0 cargo package "${packages[@]}" --locked --quiet --target-dir target/verified

step "no request takes more instructions than recorded"
if [ "$(uname -m)" = x86_64 ]; then
  command -v valgrind >/dev/null || fail "can't count instructions, because valgrind is missing: install it first"
  cargo build --release --bin storeserver --bin storebench --locked --quiet
  PYTHONPATH=benches python3 -B -m instructions --programs target/release
else
  echo "NOT TESTED: the counts are recorded for x86_64"
fi

built=()
for processor in "${!architectures[@]}"; do
  step "the program for $processor"
  # Training has to run the program.
  builder=packaging/build.sh
  [ "$processor $(uname -m)" != "x86_64 x86_64" ] || builder=packaging/tune.sh
  program=$($builder "$processor")
  if readelf --dynamic "$program" | grep NEEDED; then fail "$program is not static"; fi
  built+=("$processor=$program")
done

packaging/pack.sh "$unfinished" "${built[@]}"
python3 packaging/image_size.py "$unfinished/thrifty-$version-image.tar" 16
packaging/tests/run.sh "$unfinished"

mv "$unfinished" "$files"
step "$files has version $version"
du --apparent-size --si "$files"/*
