#!/usr/bin/env bash
# Builds the npm package, installs it as a user would, and tests it against the programs in the folder PROGRAMS_DIR.
set -euo pipefail
source "$(dirname "$0")/tools.sh"

programs=$(cd "${1:?usage: test.sh PROGRAMS_DIR}" && pwd)

rm -rf "$work/test"
bash "$package/build.sh" "$work/test"
PATH=$programs:$work/build/clients/node/node_modules/.bin:$PATH

# The tests need nginx. Its package is only unpacked, because an installation would start a server.
PATH=$PATH:/usr/sbin:$work/nginx/usr/sbin
if ! command -v nginx >/dev/null; then
  mkdir -p "$work/nginx"
  apt-get -qq update || true # Without root, the present lists have to do.
  (cd "$work/nginx" && apt-get -qq download nginx && dpkg -x nginx_*.deb .)
fi

cd "$package"
prettier --check .
if grep -rnE --exclude-dir=generated '.{121}' src test ./*.sh README.md; then
  echo "these lines have more than 120 characters" >&2
  exit 1
fi

# npm also installs the folder of a fresh checkout, in a project elsewhere and in the checkout itself.
for project in "$work/checkout/elsewhere" "$work/checkout"; do
  copy_checkout "$work/checkout"
  mkdir -p "$project"
  cd "$project"
  echo '{ "private": true }' > package.json
  npm install --silent --no-audit --prefer-offline "$work/checkout/clients/node"
  node --input-type=module --eval 'import { Client } from "thrifty-kv"'
done

# The lock file pins the dependencies of the package here, too.
cd "$work/test"
cp "$package"/{test/*,.npmrc,package-lock.json} "$root"/testdata/* .
echo '{ "private": true }' > package.json
npm install ./thrifty-kv-*.tgz
tsc
unset "${!THRIFTY_@}"
node --test --test-concurrency=3 --test-timeout=180000 --test-reporter=spec ./*.test.?js
