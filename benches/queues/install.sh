#!/usr/bin/env bash
# Installs the libraries and their programs in a folder, and lists their versions in its file `versions`:
# install.sh FOLDER
#
# It needs Python and Node.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
mkdir -p "$1"
cd "$1"
# Node looks for modules beside the program.
cp "$here"/programs/*.{py,mjs} .

python/bin/python -m pip --version >/dev/null 2>&1 || python3 -m venv --clear python
python/bin/python -m pip install --quiet --disable-pip-version-check 'celery[redis]==5.*' 'rq==3.*' 'redis==8.*'
npm install --silent --ignore-scripts --no-package-lock --no-audit --no-fund --no-update-notifier --prefix . \
    bullmq@6 ioredis@6
python/bin/python -m pip freeze --disable-pip-version-check | sed -nE 's/^(celery|rq|redis)==/\1 /p' >versions
for name in bullmq ioredis; do
    node -p "'$name ' + require('./node_modules/$name/package.json').version" >>versions
done
