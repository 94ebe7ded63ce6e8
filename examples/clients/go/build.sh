#!/usr/bin/env bash
# Generates the stubs, checks the client and builds it, with the Go libraries that Debian has installed.
#
#   build.sh [DIRECTORY]      default: build, beside this script
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
proto=$here/../../../proto
out=$(realpath -m "${1:-$here/build}")

mkdir -p "$out/src"
protoc -I "$proto" --go_out="$out/src" --go-grpc_out="$out/src" "$proto"/thrifty/*/v1/*.proto

# Debian's libraries are in a GOPATH, not in modules.
export GO111MODULE=off GOPATH=$out:/usr/share/gocode GOCACHE=$out/cache CGO_ENABLED=0
diff "$here/client.go" <(gofmt "$here/client.go")
go vet "$here/client.go"
go build thrifty/...
go build -o "$out/client" "$here/client.go"
