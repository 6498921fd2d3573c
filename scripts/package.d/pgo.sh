# Profile-guided optimization of clusterd's own crate. Sourced, never run.
#
# scripts/lib.d/rustc-wrapper adds the flags. Cargo does not see them, so the dependencies are compiled once, and
# both builds give their functions the same names.
# shellcheck shell=bash

# The compiler's peak for the instrumented library.
# shellcheck disable=SC2034 # scripts/package reads it
INSTRUMENTED_MEGABYTES=14000

# Sets PROFDATA. It runs before the builds, so that a missing tool does not cost an hour.
need_training_tools() {
  local version
  version=$(cd "$ROOT" && "${RUSTC:-rustc}" -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  PROFDATA=$(cd "$ROOT" && "${RUSTC:-rustc}" --print target-libdir)/../bin/llvm-profdata

  # The format of a raw profile changes between major versions.
  if [ ! -x "$PROFDATA" ] && ! rustup component add llvm-tools 2>/dev/null; then
    PROFDATA=llvm-profdata-$version
    need_conda "$PROFDATA" "llvm-tools=$version" || fail "--pgo needs $PROFDATA: install it, or micromamba"
  fi

  need h2load:nghttp2-client
  need_engine
  as_root true
  [ "$RUSTC_WRAPPER" -ef "$ROOT/scripts/lib.d/rustc-wrapper" ] || fail "--pgo cannot use your RUSTC_WRAPPER: unset it"
}

# A counter can come out near 2^63, beside which all other code would look cold. No real count has 13 digits.
zero_corrupt_counters() {
  awk '/^#/ || !NF { is_counter = /^# Counter Values/; print; next }
    { print (is_counter && length >= 13 ? 0 : $0) }'
}

# train TRIPLE: writes $WORK/clusterd.profdata.
train() {
  local raw=$CACHE/training
  need_training_tools

  step "Building an instrumented executable"
  PGO_GENERATE=$raw compile "$1"

  rm -rf "$raw"
  mkdir "$raw"
  as_root env "PATH=$PATH" "CLUSTERD_BIN=$EXECUTABLE" "$PARTS/training/run" "$raw" >&2

  "$PROFDATA" merge --failure-mode=warn --text "$raw" | zero_corrupt_counters >"$WORK/clusterd.proftext"
  "$PROFDATA" merge --output "$WORK/clusterd.profdata" "$WORK/clusterd.proftext"
}
