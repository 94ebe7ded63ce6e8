# Sourced by build.sh and test.sh.

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
package=$root/clients/node
work=$root/target/clients/node-package

# copy_checkout DIR: replaces DIR by a copy of the files from which the package is built.
copy_checkout() {
  rm -rf "$1"
  mkdir -p "$1/clients/node"
  cp -R "$root/proto" "$1"
  cp -R "$package"/{src,.npmrc,*.json,prepare.sh,README.md} "$1/clients/node"
}
