#!/usr/bin/env bash
# Installs the Debian package, runs its service as systemd would, and purges it: `debian.sh PACKAGE`. Needs root.
set -euo pipefail
package=$(realpath "${1:?which package?}")
source "$(dirname "$0")/../common.sh"
source packaging/tests/waiting.sh

files=$(dpkg-deb --fsys-tarfile "$package" | tar --list)
for name in "${programs[@]}"; do
  for file in "bin/$name" "bash-completion/completions/$name" "_$name" "$name.fish" "$name.[18].gz"; do
    grep -q "/$file\$" <<<"$files" || fail "$file is not in the package"
  done
done
for file in systemd/system/thrifty.service etc/default/thrifty doc/thrifty/{README.md,LICENSE-MIT,changelog.gz}; do
  grep -q "/$file\$" <<<"$files" || fail "$file is not in the package"
done
if command -v lintian >/dev/null; then lintian --fail-on error "$package"; fi

if dpkg -s thrifty >/dev/null 2>&1 || [ -e /var/lib/thrifty ]; then
  echo "NOT TESTED: the package's installation, because thrifty is installed here and its data would be lost"
  exit
fi

run=$(mktemp -d)
chmod 755 "$run"
service=
# Removes everything, also after a failure.
clean() {
  if [ -n "$service" ] && kill -0 "$service" 2>/dev/null; then kill -9 "$(cat "$run/pid")" || true; fi
  dpkg --purge thrifty >/dev/null 2>&1 || true
  rm -rf "$run"
}
trap clean EXIT

step "installing"
dpkg -i "$package" >"$run/dpkg" 2>&1 || { cat "$run/dpkg"; fail "the package can't be installed"; }
unit=/usr/lib/systemd/system/thrifty.service
if command -v systemd-analyze >/dev/null; then
  wrong=$(systemd-analyze verify "$unit" 2>&1 | grep -F thrifty | grep -vF "Command 'man" || true)
  [ -z "$wrong" ] || fail "$wrong"
fi
for name in storeserver storectl storectl-leave; do
  # Some container images have no manual pages at all.
  if [ -e /usr/share/man/man1/storeput.1.gz ] && command -v man >/dev/null; then
    man -w "$name" >/dev/null || fail "no manual page of $name"
  fi
done
for name in storeserver storectl; do
  bash -c "source /usr/share/bash-completion/completions/$name && complete -p $name" >/dev/null
done

# Changes /etc/default/thrifty as an administrator would.
port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.77.1.1", 0)); print(s.getsockname()[1])')
address=127.77.1.1:$port
configure() {
  sed -i "/^#\?THRIFTY_\(LISTEN\|RING\|ARGS\)=/d" /etc/default/thrifty
  printf '%s\n' "THRIFTY_LISTEN=$address" "THRIFTY_RING=packaging-$$" "THRIFTY_ARGS=$1" >>/etc/default/thrifty
}
notified() { grep -qs "$1" "$run/notified"; }
start() {
  rm -f "$run"/{notified,pid}
  python3 packaging/tests/as_systemd.py "$unit" "$run/notified" "$run/pid" 1 2>"$run/stderr" &
  service=$!
}
stop() {
  kill -TERM "$(cat "$run/pid")"
  local code=0
  wait "$service" || code=$?
  service=
  [ "$code" = 0 ] || { cat "$run/stderr"; fail "SIGTERM ended the service with $code"; }
  notified '^STOPPING=1$' || fail "the service did not notify that it stops"
}
beats() { [ "$(grep -c '^WATCHDOG=1$' "$run/notified")" -ge "$1" ]; }

step "the service serves"
configure --bootstrap
start
until_true notified '^READY=1$'
until_true notified "^STATUS=serving ring packaging-$$ of 1\$"
until_true beats 4
storeput --peer "$address" a apple
[ "$(storeget --peer "$address" a)" = apple ] || fail "the stored key is missing"
id=$(storectl --peer "$address" status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["nodes"][0]["id"])')
[ "$(stat -c %u /var/lib/thrifty/node)" = 61919 ] || fail "the data is not the service's user's"
stop

step "a restarted node is the same member with its data"
configure ""
start
until_true notified '^READY=1$'
[ "$(storeget --peer "$address" a)" = apple ] || fail "the stored key is missing after the restart"
storectl --peer "$address" status --json | grep -q "\"$id\"" || fail "another member came back"
grep -q resuming "$run/stderr" || fail "the node did not resume"
stop

step "--replace sets its directory aside"
# The node is the only one of its ring, so its successor has to make a new one.
configure "--replace=$id --bootstrap"
start
until_true notified '^READY=1$'
[ -d /var/lib/thrifty/node.removed-1 ] || fail "the former data was not kept"
stop

step "purging"
dpkg --remove thrifty >/dev/null 2>&1
[ -d /var/lib/thrifty/node ] || fail "removing the package deleted the data"
# Where systemd keeps the data of services with DynamicUser=.
if [ -d /var/lib/private ]; then mkdir /var/lib/private/thrifty; fi
dpkg --purge thrifty >"$run/purge" 2>&1
grep -q "deleting this node's data" "$run/purge" || fail "purging did not say that it deletes the data"
for file in /usr/bin/storeserver $unit /etc/default/thrifty /var/lib/thrifty /var/lib/private/thrifty \
  /usr/share/doc/thrifty /etc/systemd/system/thrifty.service; do
  if [ -e "$file" ] || [ -L "$file" ]; then fail "$file was left behind"; fi
done
if pgrep -x storeserver -U 61919 >/dev/null; then fail "a process was left behind"; fi

echo "the Debian package installs, serves, restarts and purges ($SECONDS s)"
