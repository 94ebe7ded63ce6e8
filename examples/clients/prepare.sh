#!/usr/bin/env bash
# The part of test.sh that needs no server: builds the clients in C++ and Go, and a venv, in target/clients.
#
# If Python, C++, Go, their gRPC, curl or redis_exporter is missing, it installs them with apt-get.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
work=$(cd "$here/../.." && pwd)/target/clients

apt_install() {
    local sudo=()
    [ "$(id -u)" -eq 0 ] || sudo=(sudo)
    "${sudo[@]}" apt-get -qq update
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "$@" >/dev/null
}

# Some distributions have python3 without the venv module.
python3 -c 'import ensurepip, venv' 2>/dev/null || apt_install python3 python3-venv
{ command -v g++ && command -v make && command -v protoc && command -v grpc_cpp_plugin &&
    pkg-config --exists grpc++ protobuf libcrypto; } >/dev/null ||
    apt_install g++ make pkg-config protobuf-compiler protobuf-compiler-grpc libprotobuf-dev libgrpc++-dev \
        libssl-dev
# By itself, apt would give gRPC version 1.3 of protobuf, which panics on the messages that protoc-gen-go generates.
go_packages=(golang-go golang-google-grpc-dev golang-github-golang-protobuf-1-5-dev protoc-gen-go protoc-gen-go-grpc)
dpkg -s "${go_packages[@]}" >/dev/null 2>&1 || apt_install "${go_packages[@]}"
{ command -v curl && command -v prometheus-redis-exporter; } >/dev/null || apt_install curl prometheus-redis-exporter

make --silent -j 2 -C "$here/cpp" OUT="$work/cpp"
bash "$here/go/build.sh" "$work/go"
bash "$here/python/setup.sh" "$work/python"
# Clients of Redis need no code of their own.
"$work/python/bin/python" -m pip install --quiet --disable-pip-version-check 'redis>=5' 'h2>=4.1,<5'
