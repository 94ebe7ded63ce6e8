#!/usr/bin/env bash
# Builds the static file `thrifty` for Linux, and prints its path: `packaging/build.sh x86_64`, or `aarch64`.
# tune.sh adds a flag for the compiler.
#
# Zig compiles the C libraries and brings musl for both processors. conda-forge has no standard library of Rust for
# musl, so cargo builds it from its sources. That option is unstable, which is one reason to pin the compiler.
set -euo pipefail
target=${1:?which processor, x86_64 or aarch64?}-unknown-linux-musl
source "$(dirname "$0")/common.sh"
{ use_tools; use_pinned_rust; } >&2

# Error messages must not contain paths of this machine.
export RUSTFLAGS="${2:-} --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo --remap-path-prefix=$PWD=."
export CFLAGS="-ffile-prefix-map=${CARGO_HOME:-$HOME/.cargo}=cargo"

# Otherwise the program has a copy of a generic function for each crate that uses it.
RUSTFLAGS+=" -Zshare-generics"

# For tune.sh. Zig has another version of LLVM, so the C code takes no part in a profile.
CFLAGS+=" -fno-profile-generate -fno-profile-use"
profiler=()
if [[ $RUSTFLAGS = *-Cprofile-generate* ]]; then
  RUSTFLAGS+=" -Zno-profiler-runtime"
  profiler=(-C "linker=$PWD/packaging/link_profiler.sh")
fi

# Zig links its own start files. It needs -pie for a program that loads at a random address.
RUSTC_BOOTSTRAP=1 cargo-zigbuild rustc -Z build-std --locked --profile dist --bin thrifty \
  --target "$target" --target-dir target/static -- -C link-self-contained=no -C link-arg=-pie "${profiler[@]}"
echo "$PWD/target/static/$target/dist/thrifty"
