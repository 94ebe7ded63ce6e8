# shellcheck shell=bash

# Waits until a command succeeds.
until_true() {
  for _ in $(seq 600); do
    if "$@"; then return; fi
    sleep 0.05
  done
  echo "FAILED: timed out waiting for: $*" >&2
  exit 1
}
