#!/bin/sh
# Runs the program of thrifty that has this file's name. It stands in for a link, which pip and npm can't install.
self=$(readlink -f "$0")
name=${self##*/}
# A wheel is for one processor. The npm package has a folder for each.
file=${self%/*}/@FILE@
if [ ! -x "$file" ]; then
    echo "$name: this package has no programs for $(uname -sm): use the container image, or build them with cargo" >&2
    exit 3
fi
[ "$name" = thrifty ] || set -- "$name" "$@"
exec "$file" "$@"
