# Shortens the time from an edit to a unit test's result. Sourced, never run.
#
# Even an incremental build expands, checks and links the whole library. Imports go downward only, so the
# tests of one folder need just that folder and those below it: a slice. It is compiled from a generated
# lib.rs under the library's own name, so paths, visibility and log targets are those of the whole.
# shellcheck shell=bash

# imported_folders FOLDER...: prints these folders of src/, and those that their code names.
imported_folders() {
  local folder
  for folder in "$@"; do
    echo "$folder"
    find src -name '*.rs' \( -path "src/$folder/*" -o -path "src/$folder.rs" \) \
      -exec sed -n 's|^\s*//.*||; s/crate::/\n&/gp' {} + | sed -n 's/^crate::\([a-z_]\+\).*/\1/p'
  done | sort -u | grep -xF "$(all_folders)"
}

all_folders() { sed -n 's/^\(pub \)\?mod \([a-z_]*\);$/\2/p' src/lib.rs; }

# slice_root FOLDER: prints a lib.rs with the folder and everything that it imports, also indirectly.
slice_root() {
  local folders=("$1") count=0 folder
  while [ ${#folders[@]} != "$count" ]; do
    count=${#folders[@]}
    mapfile -t folders < <(imported_folders "${folders[@]}")
  done

  # The users of many items are in the folders that are left out.
  echo '#![allow(dead_code, missing_docs, unfulfilled_lint_expectations, unused_imports, unused_macros)]'
  for folder in "${folders[@]}"; do
    echo "pub mod $folder;"
  done
}

# use_unit_test_slice NAME: makes Cargo compile a slice, if the test name starts with a folder.
use_unit_test_slice() {
  local folder=${1%%::*} slice library source
  # roles imports everything.
  if [ "$folder" = roles ] || ! all_folders | grep -xF -- "$folder" >/dev/null; then
    return 0
  fi

  # Each clone has its own slices, because they link to its source.
  slice=$CARGO_TARGET_DIR/slices/$(cksum <<<"$ROOT" | cut -d ' ' -f 1)/$folder
  mkdir -p "$slice/src"
  for source in "$ROOT"/src/*; do
    [ "$source" = "$ROOT/src/lib.rs" ] || [ -L "$slice/src/${source##*/}" ] || ln -s "$source" "$slice/src/"
  done

  # Writing the same text again would make Cargo recompile.
  library=$(slice_root "$folder")
  [ "$library" = "$(cat "$slice/src/lib.rs" 2>/dev/null)" ] || echo "$library" >"$slice/src/lib.rs"

  # Cargo keeps separate results for each path of a wrapper.
  ln -sf "$ROOT/scripts/lib/test/rustc-slice" "$slice/rustc"
  export RUSTC_WORKSPACE_WRAPPER=$slice/rustc
}
