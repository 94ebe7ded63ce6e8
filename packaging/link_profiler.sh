#!/usr/bin/env bash
# The linker of the static build that tune.sh trains. It adds the library that writes the profile.
#
# Rust's sources lack that library, so cargo can't build it for musl. The one for glibc fits, except for one name.
set -euo pipefail
folder=$(mktemp -d) arguments=()
trap 'rm -rf "$folder"' EXIT
(cd "$folder" && llvm-ar x "$(rustc --print target-libdir)"/libprofiler_builtins-*.rlib)
objects=("$folder"/*InstrProfiling*.o)
for object in "${objects[@]}"; do llvm-objcopy --redefine-sym __strdup=strdup "$object"; done

# Zig doesn't know the option with which rustc asks for the library.
for argument; do [[ $argument = -u || $argument = __llvm_profile_runtime ]] || arguments+=("$argument"); done
"$CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_LINKER" "${arguments[@]}" "${objects[@]}"
