#!/usr/bin/env bash
# Installs the clients in a folder, and lists their versions in its file `versions`: install.sh FOLDER
#
# It needs Python, Node and Go. With GO111MODULE=off, it takes go-redis from GOPATH instead of downloading it.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
mkdir -p "$1"
cd "$1"
# Node and Go look for modules beside the program.
cp "$here"/{write.py,subscribe.py,client.mjs,client.go} .

python/bin/python -m pip --version >/dev/null 2>&1 || python3 -m venv --clear python
python/bin/python -m pip install --quiet --disable-pip-version-check 'redis==8.*'
npm install --silent --ignore-scripts --no-package-lock --no-audit --no-fund --no-update-notifier --prefix . \
    ioredis@6 redis@6
python/bin/python -c 'import redis; print("redis-py", redis.__version__)' >versions
node -p '"ioredis " + require("ioredis/package.json").version' >>versions
node -p '"node-redis " + require("redis/package.json").version' >>versions

rm -f client
echo 'module failover' >go.mod
if { [ "${GO111MODULE:-}" = off ] || go get github.com/redis/go-redis/v9@v9.22.0; } && go build -o client client.go; then
    echo "go-redis $(./client --version)" >>versions
else
    echo "left out go-redis, which could not be built" >>versions
fi
