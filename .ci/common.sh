# shellcheck shell=bash
# What `run` and `long` share. It changes to the root of the repository.
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0
logs=target/tmp/ci-$(basename "$0")
rm -rf "$logs" && mkdir -p "$logs"

# step NAME: ends the last step, and begins the next.
current='' began=0 times=''
step() {
    [ -z "$current" ] || times+=$(printf '%6d s  %s' $((SECONDS - began)) "$current")$'\n'
    [ -z "$current" ] || printf -- '-- took %d s\n' $((SECONDS - began))
    current=$1 began=$SECONDS
    printf '\n== %s\n' "$1"
}

# beside NAME COMMAND...: runs a command beside the next steps. In a process group of its own, so that the trap below
# also ends what it started.
declare -A groups=()
beside() {
    set -m
    "${@:2}" >"$logs/$1.log" 2>&1 &
    groups[$1]=$!
    set +m
}
trap 'for group in "${groups[@]}"; do kill -- -"$group" 2>/dev/null; done' EXIT

# finish NAME: waits for such a command, and prints its output.
finish() {
    local code=0
    wait "${groups[$1]}" || code=$?
    unset "groups[$1]"
    cat "$logs/$1.log"
    return "$code"
}

# The last step: it fails if a test has left out what this machine can run, and prints the times.
end() {
    step "no test was left out that this machine can run"
    bash .ci/check_skips.sh "$logs"/*.log
    step "done"
    printf '%s%6d s  in all\n' "$times" "$SECONDS"
}

# ignored_as SUITE CARGO_OPTION...: runs the tests that have `#[ignore = "SUITE"]`.
ignored_as() {
    local ignored reasons chosen namesakes
    ignored=$(cargo test "${@:2}" --quiet -- --list --ignored --format terse | sed -n 's/: test$//p')
    # The list has no reasons, but a run that leaves these tests out prints them.
    # shellcheck disable=SC2086
    reasons=$(cargo test "${@:2}" -- --exact $ignored | sed -n 's/^test \([^ ]*\) .* ignored, /\1 /p')
    chosen=$(sed -n "s/^\([^ ]*\) $1$/\1/p" <<<"$reasons")
    [ -n "$chosen" ] || { echo "no test of ${*:2} is ignored as \"$1\"" >&2; return 1; }
    # A name chooses its tests in all binaries.
    namesakes=$(sed -n "/^[^ ]* $1$/!s/ .*//p" <<<"$reasons" | { grep -Fx "$chosen" || true; })
    [ -z "$namesakes" ] || { echo "tests of two suites share a name: rename one of $namesakes" >&2; return 1; }
    # shellcheck disable=SC2086
    cargo test "${@:2}" -- --ignored --exact $chosen
}

install_compilers() {
    { command -v cc && command -v c++; } >/dev/null || { apt-get update && apt-get install -y g++ libc6-dev; }
    python3 -c 'import ensurepip, venv' 2>/dev/null || { apt-get update && apt-get install -y python3-venv; }
}

# install_for_tests PROGRAM:PACKAGE...: without its program, a test prints that it is left out, and `end` fails.
install_for_tests() {
    local wanted missing=()
    for wanted in "$@"; do command -v "${wanted%:*}" >/dev/null || missing+=("${wanted#*:}"); done
    [ "${#missing[@]}" -gt 0 ] || return 0
    apt-get -qq update || true
    # If one of them can't be installed, the others still can.
    for wanted in "${missing[@]}"; do apt-get -qq install -y --no-install-recommends "$wanted" || true; done
}
