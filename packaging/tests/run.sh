#!/usr/bin/env bash
# Installs the packages that pack.sh has made for this machine, and runs a ring from each: `run.sh FOLDER`.
# Without root it only looks at them, and says so.
set -euo pipefail
files=$(realpath "${1:?which folder are the packages in?}")
source "$(dirname "$0")/../common.sh"
tests=$PWD/packaging/tests processor=$(uname -m)
deb=$files/thrifty_$version-1_${architectures[$processor]}.deb
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

main() {
  use_tools
  (cd "$files" && sha256sum --check --quiet SHA256SUMS)
  for test in documents chart crates; do step "$test"; "$test"; done
  if [ "$(id -u)" != 0 ]; then echo "NOT TESTED: installing the packages, which needs root"; return; fi
  for test in archive container_image python_package npm_package debian_package; do step "$test"; "$test"; done
  echo "the packages install and serve ($SECONDS s)"
}

documents() {
  unpack "$files/thrifty-$version-$processor-linux.tar.gz" "$work/archive"
  local share=$work/archive/share
  for program in "${programs[@]}"; do
    ls "$share"/man/man[18]/"$program".[18].gz "$share/bash-completion/completions/$program" >/dev/null
    [ "$("$work/archive/bin/$program" --version)" = "$program $version" ] || fail "$program is another program"
  done
  links_work "$share"/doc/thrifty/{.,docs,docs/*}/*.md
  for component in tokio fjall lua musl; do
    grep -qx "$component" "$share/doc/thrifty/THIRD-PARTY-LICENSES" || fail "the licence of $component is missing"
    grep -q "\"name\": \"$component\"" "$files"/*.cdx.json || fail "the SBOM leaves out $component"
  done
  grep -q "image: $image:$version$" "$files/compose.yaml" || fail "deploy/compose.yaml names another image"
  twine check --strict "$files"/*.whl "$files/thrifty-$version.tar.gz" >"$work/log" || fail "$(cat "$work/log")"
}

chart() { "$tests/chart.sh" "$files/thrifty-$version-chart.tgz"; }

crates() {
  local name packed=(--quiet --manifest-path "$work/crates/thrifty/Cargo.toml")
  for name in "${packages[@]#--package=}"; do
    unpack "$files/$name-$version.crate" "$work/crates/$name"
    links_work "$work/crates/$name/README.md"
    ls "$work/crates/$name"/LICENSE-{MIT,APACHE} >/dev/null
    [ "$name" = thrifty ] || packed+=(--config "patch.crates-io.$name.path='$work/crates/$name'")
  done
  if find "$work/crates" -type f ! -name '*.rs' | grep -E '/(test|fuzz)'; then fail "test data is packed"; fi

  cargo check "${packed[@]}" --target-dir target
  cargo tree "${packed[@]}" --no-default-features --features client --edges normal --prefix none >"$work/client"
  if grep -E '^(axum|clap|fjall|foca|mlua) ' "$work/client"; then fail "the client compiles parts of the server"; fi
}

archive() {
  add_libraries "$work/archive"
  ring PATH=/bin "$(command -v chroot)" "$work/archive"
}

container_image() {
  command -v buildah >/dev/null || { echo "NOT TESTED: the container image, because buildah is missing"; return; }
  local buildah=(buildah --storage-driver vfs --root "$work/images" --runroot "$work/run") container root user variables
  # First as Docker's classic image store reads it.
  "${buildah[@]}" from --quiet "docker-archive:$files/thrifty-$version-image.tar:@0" >/dev/null
  container=$("${buildah[@]}" from --quiet "oci-archive:$files/thrifty-$version-image.tar")
  root=$("${buildah[@]}" mount "$container")
  user=$("${buildah[@]}" inspect --format '{{.OCIv1.Config.User}}' "$container")
  read -ra variables <<<"$("${buildah[@]}" inspect --format '{{range .OCIv1.Config.Env}}{{.}} {{end}}' "$container")"
  [ "$user" = 65532:65532 ] || fail "the image runs as $user"
  add_libraries "$root"

  local inside=("$(command -v unshare)" --root "$root" --wd /data --setuid "${user%:*}" --setgid "${user#*:}")
  unshare --net timeout 60 env -i "${variables[@]}" "${inside[@]}" storeserver 2>"$work/log" || true
  grep -q 'not encrypted' "$work/log" || fail "a node without --tls listens to other machines: $(cat "$work/log")"
  # The three nodes share one container here, so each chooses its own port and folder.
  ring "${variables[@]}" THRIFTY_LISTEN= THRIFTY_DATA_DIR= "${inside[@]}"
}

python_package() {
  # Launchers often fail on a path with a space.
  local venv="$work/my venv"
  python3 -m venv "$venv"
  "$venv/bin/pip" install --quiet --disable-pip-version-check "$files"/*_"$processor".whl
  CLIENT="python -c 'from thrifty import Client; print(Client().get(\"a\").text)'" \
    ring --chdir "$venv" "PATH=$venv/bin:/usr/bin:/bin"
}

npm_package() {
  local app="$work/my app"
  npm install --silent --no-audit --prefix "$app" "$files/thrifty-kv-$version.tgz"
  [ "$("$app/node_modules/.bin/thrifty" storeget --version)" = "storeget $version" ] || fail "npm has no thrifty"
  echo 'import { Client } from "thrifty-kv"; console.log((await new Client().get("a")).text);' >"$app/get.mjs"
  CLIENT="'$(command -v node)' get.mjs" ring --chdir "$app" "PATH=$app/node_modules/.bin:/usr/bin:/bin"
}

debian_package() {
  command -v dpkg >/dev/null || { echo "NOT TESTED: the Debian package, because dpkg is missing"; return; }
  dpkg --extract "$deb" "$work/deb"
  links_work "$work/deb/usr/share/doc/thrifty/README.md"
  add_libraries "$work/deb"
  ring PATH=/usr/bin "$(command -v chroot)" "$work/deb"
  "$tests/debian.sh" "$deb"
}

# unpack ARCHIVE FOLDER
unpack() { mkdir -p "$2" && tar --extract --gzip --file "$1" --strip-components 1 --directory "$2"; }

# Checks that the links and pictures of Markdown files lead to files.
links_work() {
  for page in "$@"; do
    while read -r link; do
      [ -e "${page%/*}/$link" ] || fail "${page#"$work"/} links to $link, which is not packed"
    done < <(grep -oP '\]\(\K[^):#]+(?=[)#])' "$page")
  done
}

# A build that isn't static needs its C libraries in an empty root. A release gets nothing here.
add_libraries() {
  { ldd "$work/archive/bin/thrifty" 2>/dev/null | grep -o '/[^ ]*' || true; } |
    xargs --no-run-if-empty cp --dereference --parents --target-directory "$1"
}

# Runs ring.sh with an empty environment and these arguments of `env`. Its processes end with their namespace.
ring() {
  unshare --net --pid --mount-proc --kill-child "$tests/ring.sh" env -i "$@" >"$work/log" 2>&1 ||
    fail "$(cat "$work/log")"
}

main
