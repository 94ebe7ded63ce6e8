#!/usr/bin/env bash
# Installs the clients of this checkout for Python and Node in a folder, with redis-py and ioredis: install.sh FOLDER
set -euo pipefail
source "$(dirname "$0")/../../clients/python/tools.sh"

mkdir -p "${1:?usage: install.sh FOLDER}"
folder=$(cd "$1" && pwd)
# The table goes to stdout.
exec >&2

rm -rf "$folder/packages" "$folder/node_modules/thrifty-kv"

bash "$root/clients/python/build.sh" "$folder/packages"
make_venv "$folder/python" h2==4.4.1 protobuf==7.37.1 'redis==8.*'
"$folder/python/bin/pip" install --quiet --no-deps --force-reinstall "$folder"/packages/*.whl

bash "$root/clients/node/build.sh" "$folder/packages"
cd "$folder"
cp "$root/clients/node/.npmrc" .
echo '{ "private": true }' >package.json
npm install --silent --no-package-lock ./packages/*.tgz ioredis@6
