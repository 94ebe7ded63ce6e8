#!/usr/bin/env bash
# Tests all clients in the same situations, and runs the programs of the manual. PROGRAMS_DIR needs the examples, too.
set -euo pipefail
source "$(dirname "$0")/../python/tools.sh"

PROGRAMS_DIR=$(cd "${1:?usage: test.sh PROGRAMS_DIR [PYTEST_OPTION...]}" && pwd)
shift
project=$root/target/clients/applications

rm -rf "$project/packages"
bash "$root/clients/python/build.sh" "$project/packages"
bash "$root/clients/node/build.sh" "$project/packages"

# It has no grpcio, because the client must not need that.
make_venv "$project/venv" pytest==9.2.0 pytest-timeout==2.4.0 pytest-xdist==3.9.0 h2==4.4.1 protobuf==7.37.1 \
    fastapi==0.170.4 uvicorn==0.58.0 uvicorn-worker==0.4.0 gunicorn==27.0.1 httpx==0.29.0 gevent==26.9.0 \
    freezegun==1.5.5 ruff==0.17.8
PATH=$PROGRAMS_DIR:$project/venv/bin:$project/node_modules/.bin:$PATH

# The tests need HAProxy. Its packages are only unpacked, because an installation would start a server.
PATH=$PATH:/usr/sbin:$project/haproxy/wrapper
if ! command -v haproxy >/dev/null; then
    mkdir -p "$project/haproxy/wrapper"
    cd "$project/haproxy"
    apt-get -qq update || true # Without root, the present lists have to do.
    apt-get --simulate --no-install-recommends install haproxy | awk '/^Inst/ { print $2 }' | xargs apt-get -qq download
    for package in *.deb; do dpkg -x "$package" .; done
    libraries=$(find "$PWD" -name 'lib*.so*' -printf '%h\n' | sort -u | paste -sd :)
    printf '#!/bin/bash\nLD_LIBRARY_PATH=%q exec %q "$@"\n' "$libraries" "$PWD/usr/sbin/haproxy" >wrapper/haproxy
    chmod +x wrapper/haproxy
fi

cd "$project"
pip install --quiet --no-compile --no-deps --force-reinstall packages/*.whl
cp "$root/clients/node/.npmrc" .
echo '{ "private": true }' >package.json
rm -rf node_modules/thrifty-kv
npm install --no-package-lock ./packages/*.tgz jest@30.5.2 @sinonjs/fake-timers@16.0.0 oxlint@1.101.0

cd "$root/clients/tests"
ruff format --no-cache --check
ruff check --no-cache
(cd .. && oxlint --deny-warnings)

unset "${!THRIFTY_@}" RUST_LOG
export PROGRAMS_DIR NODE_PATH=$project/node_modules
pytest --quiet -rfEs -p no:cacheprovider -o pythonpath="$root/clients/python/tests" --basetemp "$project/tmp" \
    --timeout 180 --numprocesses 4 --dist worksteal "$@"
