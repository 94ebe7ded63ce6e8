#!/usr/bin/env bash
# Publishes the files that release.sh has built: `packaging/publish.sh [PART...]`. See docs/internals/releasing.md.
set -euo pipefail
source "$(dirname "$0")/common.sh"
files=$PWD/target/release-files commit=$(git rev-parse HEAD)
repository=$(sed -n 's/^repository = "\(.*\)"/\1/p' Cargo.toml)
# The first three can be replaced later. The registries of the others never take a version twice.
all=(image chart downloads crates python npm)
declare -A needs=([image]=skopeo [chart]=helm [downloads]=gh [crates]=cargo [python]=twine [npm]=npm)

publish() {
  case $1 in
    image) skopeo copy --all "oci-archive:$files/thrifty-$version-image.tar" "docker://$image:$version" ;;
    chart) helm push "$files/thrifty-$version-chart.tgz" "oci://${image%/*}/charts" ;;
    downloads)
      gh release create "v$version" --repo "$repository" --target "$commit" --notes-file "$files/NOTES.md" "$files"/*
      ;;
    crates) cargo publish --workspace --locked ;;
    python) twine upload "$files"/*.whl "$files/thrifty-$version.tar.gz" ;;
    npm) npm publish "$files/thrifty-kv-$version.tgz" ;;
  esac
}

[ -n "$repository" ] || fail "Cargo.toml names no repository: see docs/internals/releasing.md"
[[ $image != localhost/* ]] ||
  fail "deploy/helm/values.yaml names no registry for the image: see docs/internals/releasing.md"
grep -qE "^## $version, [0-9]{4}-" CHANGELOG.md ||
  fail "CHANGELOG.md has no date for $version: see docs/internals/releasing.md"
require_clean_checkout
grep -qs "$commit" "$files/NOTES.md" || fail "target/release-files was not built from this commit: run 'just release'"
(cd "$files" && sha256sum --check --quiet SHA256SUMS)

use_tools
[ $# -gt 0 ] || set -- "${all[@]}"
for part in "$@"; do
  [ -n "${needs[$part]:-}" ] || fail "there is no part '$part': choose from ${all[*]}"
  command -v "${needs[$part]}" >/dev/null || fail "the part '$part' needs ${needs[$part]}: install it, and log in"
done

echo "This publishes thrifty $version ($*), which can't be undone. Type the version to go on:"
read -r answer || true
[ "$answer" = "$version" ] || fail "nothing was published, because the answer is not $version"
while [ $# -gt 0 ]; do
  step "$1"
  publish "$1" || fail "the part '$1' failed: remove the cause, and go on with 'just publish $*'"
  shift
done
