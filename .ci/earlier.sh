#!/usr/bin/env bash
# Builds programs of an earlier commit once, and prints their folder: `.ci/earlier.sh COMMIT debug|release PROGRAM...`.
set -euo pipefail
cd "$(dirname "$0")/.."
commit=$(git rev-parse --verify "$1^{commit}") profile=$2 earlier=$PWD/target/earlier
shift 2
folder=$earlier/$commit-$profile

if ! (cd "$folder" && ls "$@") >/dev/null 2>&1; then
    rm -rf "$earlier/checkout" && mkdir -p "$earlier/checkout" "$folder"
    # With the present time on all files, so that Cargo doesn't take the build of another commit for this one.
    git archive "$commit" | tar --extract --touch --directory "$earlier/checkout"
    cd "$earlier/checkout"
    CARGO_PROFILE_DEV_DEBUG=false cargo build --profile "${profile/debug/dev}" "${@/#/--bin=}" --target-dir ../target
    cp "${@/#/$earlier/target/$profile/}" "$folder"
fi
echo "$folder"
