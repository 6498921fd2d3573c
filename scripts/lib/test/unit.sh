# Shortens the time from an edit to a unit test's result. Sourced, never run.
#
# Even an incremental build expands, checks and links the whole library. Imports go downward only, so the
# tests of one unit need just that unit and those below it: a slice. A unit is a folder of src/, or a member
# of a folder, such as cli/ctl. The slice is compiled from a generated lib.rs under the library's own name,
# so paths, visibility and log targets are those of the whole.
# shellcheck shell=bash

# The folders that only group units.
UNIT_GROUPS=(cli cluster observability recovery)

# modules_of FILE: prints the modules that a file declares.
modules_of() { sed -n 's/^\(pub[(a-z)]* \)\?mod \([a-z_]*\);$/\2/p' "$1"; }

all_units() {
  local folder
  for folder in $(modules_of src/lib.rs); do
    if [[ " ${UNIT_GROUPS[*]} " = *" $folder "* ]]; then
      modules_of "src/$folder/mod.rs" | sed "s|^|$folder/|"
    else
      echo "$folder"
    fi
  done
  # It imports other components, which the rest of its folder may not.
  echo ingress/ownership
}

# imported_units UNIT...: prints these units, and those that their code names.
imported_units() {
  local unit member
  for unit in "$@"; do
    echo "$unit"
    member=$(all_units | grep "^$unit/" || echo none)
    find src -name '*.rs' \( -path "src/$unit/*" -o -path "src/$unit.rs" \) ! -path "src/$member/*" \
      -exec sed -n 's|^\s*//.*||; s/crate::/\n&/gp' {} + |
      sed -n 's/^crate::\([a-z_]\+\)\(::\([a-z_]*\)\)\?.*/\1\n\1\/\3/p'
  done | sort -u | grep -xF "$(all_units)"
}

# slice_units UNIT: prints the unit and everything that it imports, also indirectly.
slice_units() {
  local units=("$1") count=0
  while [ ${#units[@]} != "$count" ]; do
    count=${#units[@]}
    mapfile -t units < <(imported_units "${units[@]}")
  done
  printf '%s\n' "${units[@]}"
}

# write_if_changed FILE TEXT: writing the same text again would make Cargo recompile.
write_if_changed() { [ "$2" = "$(cat "$1" 2>/dev/null)" ] || echo "$2" >"$1"; }

# link_entries FROM TO: links to everything in a directory, apart from the file that declares its modules.
link_entries() {
  local entry
  for entry in "$1"/*; do
    [[ ${entry##*/} =~ ^(lib|mod)\.rs$ || -e $2/${entry##*/} || -L $2/${entry##*/} ]] || ln -s "$entry" "$2/"
  done
}

# write_slice DIRECTORY UNIT: fills a source directory in which only the slice's units are declared.
write_slice() {
  local units folder member declarations
  units=$(slice_units "$2")

  for folder in $(all_units | sed -n 's|/.*||p' | sort -u); do
    # Through a link, the generated mod.rs would replace the real one.
    [ ! -L "$1/$folder" ] || rm "$1/$folder"
    mkdir -p "$1/$folder"
    link_entries "$ROOT/src/$folder" "$1/$folder"

    declarations=$(cat "src/$folder/mod.rs")
    for member in $(all_units | grep -vxF "$units" | sed -n "s|^$folder/||p"); do
      declarations=${declarations/"pub(crate) mod $member;"/}
    done
    write_if_changed "$1/$folder/mod.rs" "$declarations"
  done
  link_entries "$ROOT/src" "$1"

  # The users of many items are in the units that are left out.
  write_if_changed "$1/lib.rs" "$(
    echo '#![allow(dead_code, missing_docs, unfulfilled_lint_expectations, unused_imports, unused_macros)]'
    cut -d / -f 1 <<<"$units" | sort -u | sed 's/.*/pub mod &;/'
  )"
}

# unit_of_test NAME: prints the unit with which a test's name starts, if any.
unit_of_test() {
  local path=${1//:://}
  grep -xF "$(all_units)" -m 1 < <(cut -d / -f 1,2 <<<"$path" && cut -d / -f 1 <<<"$path") || true
}

# use_unit_test_slice NAME: makes Cargo compile a slice, if the test name starts with a unit.
use_unit_test_slice() {
  local unit slice
  unit=$(unit_of_test "$1")
  # roles imports everything.
  [[ -n $unit && $unit != roles ]] || return 0

  # Each clone has its own slices, because they link to its source.
  slice=$CARGO_TARGET_DIR/slices/$(cksum <<<"$ROOT" | cut -d ' ' -f 1)/${unit/\//-}
  write_slice "$slice/src" "$unit"

  # Cargo keeps separate results for each path of a wrapper.
  ln -sf "$ROOT/scripts/lib/test/rustc-slice" "$slice/rustc"
  export RUSTC_WORKSPACE_WRAPPER=$slice/rustc
}
