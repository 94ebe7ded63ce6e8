#!/usr/bin/env bash
# Makes all packages from built programs: `packaging/pack.sh FOLDER PROCESSOR=FILE...`. Each FILE is the program
# `thrifty`, and one of them must be for this machine. FOLDER must not exist yet.
set -euo pipefail
out=$(realpath -m "${1:?which folder should be made?}")
declare -A built=()
for argument in "${@:2}"; do built[${argument%%=*}]=$(realpath "${argument#*=}"); done
source "$(dirname "$0")/common.sh"
native=${built[$(uname -m)]:?a program for this machine has to write the manual pages}
stage=$PWD/target/packaging
licences=$stage/share/doc/thrifty/THIRD-PARTY-LICENSES
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH

main() {
  use_tools
  # Optimising it would take much longer than it runs.
  command -v cargo-deb >/dev/null || CARGO_PROFILE_DEV_DEBUG=false \
    cargo install cargo-deb --locked --quiet --debug --root "$tools/cargo"
  rm -rf "$stage" && mkdir -p "$stage" && mkdir "$out"

  step "documents"
  notes
  documents
  step "clients"
  bash clients/python/build.sh "$out"
  npm_package
  for processor in "${!built[@]}"; do
    step "packages for $processor"
    archive "$processor"
    debian_package "$processor"
    wheel_with_programs "$processor"
  done
  step "the image, the chart and the crates"
  container_image
  helm package deploy/helm --destination "$out" >/dev/null
  mv "$out/thrifty-$version.tgz" "$out/thrifty-$version-chart.tgz"
  cp deploy/compose.yaml "$out"
  crates
  (cd "$out" && sha256sum -- *) >"$stage/SHA256SUMS"
  mv "$stage/SHA256SUMS" "$out"
}

# The changelog's section about this version. Its links lead into the repository, so only their texts stay.
notes() {
  local section
  section=$(awk -F '[ ,]' -v version="$version" '/^## / { inside = $2 == version; next } inside' CHANGELOG.md)
  [ -n "$section" ] || fail "CHANGELOG.md has no section '## $version': add it"
  printf '# thrifty %s\n%s\n\nBuilt from commit %s.\n' "$version" "$section" "$(git rev-parse HEAD)" |
    sed -zE 's/\[([^]]*)\]\([^):]*\)/\1/g' >"$out/NOTES.md"
}

# What belongs under /usr/share: manual pages, completions, licences, and the documents with the files they link to.
documents() {
  "$native" --generate "$stage/share"
  for program in "${programs[@]}"; do "$native" "$program" --generate "$stage/share"; done
  gzip -9n "$stage"/share/man/*/*
  mkdir -p "$stage/share/doc/thrifty"
  git ls-files -z ':(glob)*.md' 'LICENSE-*' 'clients/*/README.md' {benches,crates}/README.md deploy docs examples \
    proto/thrifty testdata ':!*.gitignore' | xargs -0 cp --parents --target-directory "$stage/share/doc/thrifty"
  python3 packaging/components.py "$out/thrifty-$version.cdx.json" "$licences" "$rust_version"
}

# install_programs PROCESSOR FOLDER
install_programs() {
  install -D "${built[$1]}" "$2/thrifty"
  for program in "${programs[@]}"; do ln -s thrifty "$2/$program"; done
}

# install_launchers FOLDER FILE NAME...: FILE is the path of `thrifty`, seen from FOLDER.
install_launchers() {
  for program in "${@:3}"; do
    sed "s|@FILE@|$2|" packaging/launcher.sh >"$1/$program"
    chmod +x "$1/$program"
  done
}

archive() {
  local name=thrifty-$version-$1-linux
  install_programs "$1" "$stage/$name/bin"
  cp -r "$stage/share" "$stage/$name"
  tar --create --gzip --file "$out/$name.tar.gz" --sort=name --owner=0 --group=0 --mtime="@$SOURCE_DATE_EPOCH" \
    --directory "$stage" "$name"
}

debian_package() {
  # `cargo deb` expects the files where cargo would have built them.
  local target=$1-unknown-linux-musl
  local usr=$stage/$target/release/usr
  install_programs "$1" "$usr/bin"
  cp -r "$stage/share" "$usr"
  gzip -9nc CHANGELOG.md >"$usr/share/doc/thrifty/changelog.gz"
  gzip -9n >"$usr/share/doc/thrifty/changelog.Debian.gz" <<END
thrifty ($version-1) stable; urgency=medium

  * See changelog.gz.

 -- $(sed -n 's/^maintainer = "\(.*\)"/\1/p' Cargo.toml)  $(date --rfc-email --utc --date "@$SOURCE_DATE_EPOCH")
END
  CARGO_TARGET_DIR=$stage cargo deb --no-build --no-strip --quiet --target "$target" --fast --output "$out" >/dev/null
}

# pip prefers this wheel on Linux. Other systems get the one with the client alone.
wheel_with_programs() {
  local folder=$stage/wheel-$1 name=thrifty-$version
  wheel unpack --dest "$folder" "$out/$name-py3-none-any.whl" >/dev/null
  install -D "${built[$1]}" "$folder/$name/$name.data/scripts/thrifty"
  install_launchers "$folder/$name/$name.data/scripts" thrifty "${programs[@]}"
  cp "$licences" "$folder/$name/$name.dist-info/licenses"
  wheel pack --dest-dir "$folder" "$folder/$name" >/dev/null
  # A static program runs beside either C library.
  wheel tags --remove --platform-tag "manylinux_2_17_$1.musllinux_1_1_$1" "$folder"/*.whl >/dev/null
  mv "$folder"/*.whl "$out"
}

npm_package() {
  local package=$stage/npm/package commands=()
  bash clients/node/build.sh "$stage/npm"
  tar --extract --file "$stage"/npm/*.tgz --directory "$stage/npm"
  for processor in "${!built[@]}"; do install -D "${built[$processor]}" "$package/bin/Linux-$processor/thrifty"; done
  # shellcheck disable=SC2016
  install_launchers "$package/bin" '$(uname -s)-$(uname -m)/thrifty' thrifty "${programs[@]}"
  cp "$licences" "$package/bin"
  for program in thrifty "${programs[@]}"; do commands+=("bin.$program=bin/$program"); done
  (cd "$package" && npm pkg set 'files[]=bin' "${commands[@]}")
  npm pack --silent --pack-destination "$out" "$package" >/dev/null
}

container_image() {
  local shared=$stage/image-shared
  install -D -m 644 --target-directory "$shared/usr/share/doc/thrifty" LICENSE-* "$licences"
  mkdir "$shared/data" && mkdir -m 1777 "$shared/tmp"
  for processor in "${!built[@]}"; do install_programs "$processor" "$stage/image/${architectures[$processor]}/bin"; done
  python3 packaging/image.py "$out/thrifty-$version-image.tar" "$image:$version" "$shared" "$stage"/image/*
}

# tests/run.sh compiles them.
crates() {
  local log=$stage/crates.log
  cargo package "${packages[@]}" --locked --no-verify --allow-dirty --color never \
    --target-dir "$stage" 2>"$log" || fail "$(cat "$log")"
  if grep ^warning "$log" | grep -v 'has no documentation, homepage or repository'; then fail "cargo package warns"; fi
  cp "$stage"/package/thrifty-*.crate "$out"
}

main
