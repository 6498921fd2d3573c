# Writes the tarball, the .deb and the .rpm of scripts/package from one tree. Sourced, never run.
#
# All three use gzip, because dpkg before Debian 12 and rpm before RHEL 8.2 cannot read zstd.
# shellcheck shell=bash

# Prints the licence files of the crates in Cargo.lock that this build has downloaded.
third_party_licenses() {
  local crate dir file
  sed -n '/^name = /{N;s/name = "\(.*\)"\nversion = "\(.*\)"/\1-\2/p}' "$ROOT/Cargo.lock" | while read -r crate; do
    for dir in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$crate"; do
      [ -d "$dir" ] || continue
      printf '\n======== %s: %s\n' "$crate" "$(sed -n 's/^license = "\(.*\)"/\1/p' "$dir/Cargo.toml")"
      for file in "$dir"/{,rocksdb/,jemalloc/}{LICEN[CS]E,COPYING,NOTICE}*; do
        [ ! -f "$file" ] || cat "$file"
      done
      break
    done
  done
}

# fill_tree ARCHITECTURE: adds the rest of the tarball's content to the executable.
fill_tree() {
  mkdir "$TREE/completions"
  "${RUN[@]}" completion bash >"$TREE/completions/clusterd.bash"
  "${RUN[@]}" completion zsh >"$TREE/completions/_clusterd"
  "${RUN[@]}" completion fish >"$TREE/completions/clusterd.fish"

  cp -r "$ROOT"/{README.md,CHANGELOG.md,SECURITY.md,LICENSE,docs} "$TREE/"
  python3 -B "$PARTS/sbom.py" --target "${CPU[$1]}-unknown-linux-gnu" --version "$VERSION" --commit "$COMMIT" \
    ${TOOLS:+--glibc "$OLDEST_GLIBC" --libstdcxx "$("$TOOLS-c++" -dumpfullversion)"} >"$TREE/sbom.cdx.json"
  third_party_licenses | gzip -n >"$TREE/THIRD-PARTY-LICENSES.gz"
  chmod -R u=rwX,go=rX "$TREE"
}

# build_tarball ARCHITECTURE NAME
build_tarball() {
  tar --create --gzip --file "$OUTPUT/$2.tar.gz" --directory "$WORK" --transform "s/^tree-$1/$2/" \
    --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "tree-$1"
}

# install_tree ROOT ZSH_DIRECTORY: puts the files where a package has them. Distributions differ on zsh.
install_tree() {
  local share=$1/usr/share
  install -D "$TREE/clusterd" "$1/usr/bin/clusterd"
  install -D -m 644 "$TREE/completions/clusterd.bash" "$share/bash-completion/completions/clusterd"
  install -D -m 644 -t "$share/zsh/$2" "$TREE/completions/_clusterd"
  install -D -m 644 -t "$share/fish/vendor_completions.d" "$TREE/completions/clusterd.fish"
  install -D -m 644 -t "$share/doc/clusterd" "$TREE"/{*.md,sbom.cdx.json,THIRD-PARTY-LICENSES.gz}
  cp -r "$TREE/docs" "$share/doc/clusterd/"
}

debian_libraries() {
  local libraries symbols gcc
  libraries="libc6 (>= $(newest_symbol_version GLIBC)), libgcc-s1 | libgcc1"
  symbols=$(newest_symbol_version GLIBCXX)

  # The GCC release that introduced each version, from the ABI chapter of the libstdc++ manual.
  case $symbols in
    '') echo "$libraries" && return ;;
    3.4.3[5-9] | 3.4.[4-9]?) fail "unknown version GLIBCXX_$symbols: add it to scripts/lib/package/formats.sh" ;;
    3.4.34) gcc=15 ;;
    3.4.33) gcc=14 ;;
    3.4.3[12]) gcc=13.2 ;;
    3.4.30) gcc=12 ;;
    *) gcc=11 ;;
  esac
  echo "$libraries, libstdc++6 (>= $gcc)"
}

# Both package managers sort a version with ~ before the release itself, as semantic versions do with -.
package_version() { echo "${VERSION//-/\~}"; }

# build_deb ARCHITECTURE FILE
build_deb() {
  local deb=$WORK/deb-$1 libraries kilobytes
  libraries=$(debian_libraries)

  install_tree "$deb" vendor-completions
  install -m 644 -t "$deb/usr/share/doc/clusterd" "$PARTS/deb/copyright"
  kilobytes=$(du -sk --apparent-size "$deb/usr" | cut -f 1)

  install -D -t "$deb/DEBIAN" "$PARTS"/deb/{postinst,prerm,postrm}
  (cd "$deb" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  sed "s/@VERSION@/$(package_version)/; s/@COMMIT@/$COMMIT/; s/@ARCHITECTURE@/$1/; s/@LIBRARIES@/$libraries/
    s/@SIZE@/$kilobytes/" "$PARTS/deb/control" >"$deb/DEBIAN/control"

  dpkg-deb --root-owner-group -Zgzip -z6 --build "$deb" "$2" >/dev/null
}

# build_rpm ARCHITECTURE FILE
build_rpm() {
  local rpm=$WORK/rpm-$1
  install_tree "$rpm/root" site-functions
  install -D -m 644 -t "$rpm/root/usr/share/licenses/clusterd" "$TREE/LICENSE"

  rpmbuild -bb --target "${CPU[$1]}-linux" --buildroot "$rpm/root" --define "_topdir $rpm" --dbpath "$rpm/database" \
    --define "clusterd_version $(package_version)" --define "clusterd_commit $COMMIT" \
    --define "debian_scripts $PARTS/deb" "$PARTS/clusterd.spec" >"$rpm/log" 2>&1 ||
    fail "rpmbuild failed: $(tail "$rpm/log")"
  mv "$rpm"/RPMS/*/*.rpm "$2"
}
