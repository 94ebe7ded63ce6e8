#!/usr/bin/env bash
# Builds the file `thrifty` with profile-guided optimisation, and prints its path.
#
#   tune.sh           for this machine; the programs are then in target/tuned
#   tune.sh x86_64    the static file of build.sh, which has to run on this machine
#
# The first build counts which code runs under the load of benches/training. The second is optimised for that.
set -euo pipefail
shopt -s inherit_errexit
source "$(dirname "$0")/common.sh"
processor=${1:-} work=$PWD/target/training/${1:-host}

# Builds with one more flag for the compiler, and prints the path.
build() { # FLAG
  [ -z "$processor" ] || { packaging/build.sh "$processor" "$1"; return; }
  # With --target, build scripts and macros don't get the flag.
  RUSTFLAGS=$1 cargo build --locked --profile dist --bin thrifty --target "$(rustc --print host-tuple)" --target-dir target
  echo "$PWD/target/$(rustc --print host-tuple)/dist/thrifty"
}

install_programs() { # FILE FOLDER
  install -D "$1" "$2/thrifty"
  for name in "${programs[@]}"; do ln -sf thrifty "$2/$name"; done
}

# The compiler finds a function in the profile by its symbol, and says nothing if it is missing. Symbols change with
# features, versions and options of Cargo. A few may be missing anyway, because the optimiser makes functions, too.
check_symbols() { # FILE PROFILE
  local crate library built missing
  for crate in thrifty thrifty_{client,core,storage,wire}; do
    symbols() { grep -oE "_(ZN|R[[:alnum:]_]*_)${#crate}${crate}[0-9][^ :;]*" | sed 's/\.[.0-9]*$//' | sort -u; }
    # The static program itself has no symbols.
    library=$(ls -t "${1%/*}"/build/*/*/out/"lib$crate"-*.rlib | sed -n 1p)
    built=$(llvm-nm --quiet "$library" | grep -i ' t ' | symbols) || fail "$library has no symbols, so its profile can't be checked"
    missing=$(comm -23 - <(llvm-profdata show --all-functions "$2" | symbols) <<<"$built" | wc -l)
    built=$(wc -l <<<"$built")
    step "the profile lacks $missing of $built functions of $crate" >&2
    [ $((10 * missing)) -lt "$built" ] ||
      fail "the compiler has ignored the profile, because the symbols of the two builds differ: change nothing while they run"
  done
}

[ -z "$processor" ] || use_pinned_rust >&2
# The format of a profile changes with the version of LLVM.
use_conda llvm "llvm-tools=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')" >&2
rm -rf "$work"

step "the build that counts" >&2
program=$(build -Cprofile-generate)
install_programs "$program" "$work"

step "training" >&2
PYTHONPATH=benches python3 -B -m training --programs "$work" --profiles "$work" >&2
llvm-profdata merge --output "$work/merged" "$work"/*.profraw
# Cargo builds the dependencies again only if the flag changes.
profile=$work/$(cksum <"$work/merged" | cut -d' ' -f1).profdata
mv "$work/merged" "$profile"

step "the tuned build" >&2
program=$(build "-Cprofile-use=$profile")
check_symbols "$program" "$profile"
[ -n "$processor" ] || install_programs "$program" target/tuned
echo "$program"
