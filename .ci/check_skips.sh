#!/usr/bin/env bash
# Fails if a log says NOT TESTED about something that this machine could test: `check_skips.sh LOG...`.
set -euo pipefail

expected=()
# unless WHAT COMMAND...: expects the skips whose text begins like this if the command fails.
unless() { "${@:2}" >/dev/null 2>&1 || expected+=("$1"); }

# Only the machine's rights and limits excuse a skip. A missing program doesn't, because the gate installs it.
unless "partitions" unshare --net --mount ip link add probe type veth
unless "a full (disk|ext4)|a memory limit" unshare --mount mount -t tmpfs probe /tmp
unless "a full ext4" losetup --find
unless "bad links" test -w /dev/net/tun
unless "the ring of another user" setpriv --reuid=65534 --regid=65534 --clear-groups true
unless "power cuts" test -w /dev/fuse
unless "power cuts|host names" unshare --mount true
unless "[0-9]+ connections" ulimit -n 10000
unless "bad sectors" getconf GNU_LIBC_VERSION
unless "a node that heals without space" test "$(df -Pk "${TMPDIR:-/tmp}" | awk 'NR == 2 { print $4 }')" -le $((1000 << 20))

pattern=$(IFS='|' && echo "NOT TESTED: (${expected[*]:-$^})")
if grep -ho 'NOT TESTED: .*' "$@" | sort -u | grep -Ev "$pattern"; then
    echo "this machine should have tested these: install what they need" >&2
    exit 1
fi
