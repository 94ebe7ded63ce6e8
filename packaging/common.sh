# shellcheck shell=bash disable=SC2034
# What the scripts of this folder share. It changes to the root of the repository.
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
umask 022

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
image=$(sed -n 's/^  repository: //p' deploy/helm/values.yaml)
# The names under which the file `thrifty` runs.
mapfile -t programs < <(basename -s .rs src/bin/*.rs | grep -vx thrifty)
# The arguments that make `cargo package` take all crates of a release.
mapfile -t packages < <(sed -n 's/^name = "\(thrifty.*\)"/--package=\1/p' crates/*/Cargo.toml)
packages+=(--package=thrifty)
# The processors as `uname -m` names them, and as Debian and Docker do.
declare -A architectures=([x86_64]=amd64 [aarch64]=arm64)
# The compiler of the static programs.
rust_version=1.95.0
tools=$PWD/target/tools

fail() { echo "FAILED: $*" >&2; exit 1; }
step() { echo "-- $* ($SECONDS s)"; }

# use_conda NAME PACKAGE...: installs packages of conda-forge in target/tools/NAME, and adds them to the PATH.
use_conda() {
  local folder=$tools/$1 wanted=${*:2}
  if ! grep -qsxF "$wanted" "$folder/installed"; then
    command -v micromamba >/dev/null || fail "can't install $wanted, because micromamba is missing: install it first"
    rm -rf "$folder"
    micromamba create --quiet --yes --prefix "$folder" --channel conda-forge "${@:2}"
    echo "$wanted" >"$folder/installed"
  fi
  PATH=$folder/bin:$PATH
}

use_pinned_rust() { use_conda rust "rust=$rust_version" "rust-src=$rust_version"; }

# Installs Helm and the tools of requirements.txt in target/tools, and adds them to the PATH.
use_tools() {
  use_conda helm kubernetes-helm=4.2.0
  if ! cmp -s packaging/requirements.txt "$tools/python/installed"; then
    python3 -m venv --clear "$tools/python"
    "$tools/python/bin/pip" install --quiet --no-compile --disable-pip-version-check \
      --requirement packaging/requirements.txt
    cp packaging/requirements.txt "$tools/python/installed"
  fi
  PATH=$tools/python/bin:$tools/cargo/bin:$PATH
}

require_clean_checkout() {
  [ -z "$(git status --porcelain)" ] ||
    fail "the checkout has changes, and a release must match its commit: commit or stash them"
}
