# Builds clusterd in one way for all scripts, so that each reuses what another has compiled. Sourced, never run.
# shellcheck shell=bash

# Peak memory and disk space of a first build, in MB. docs/internals/building.md has the measurements.
declare -A BUILD_MEMORY=([dev]=8800 [quick]=10500 [release]=10500 [dist]=13500)
BUILD_DISK=6000
# The average memory of the dependencies' compilers, when the largest ones run together.
JOB_MEGABYTES=1500
# What one compiler of the library or of its unit tests may need, without and with incremental compilation.
LIBRARY_MEGABYTES=11500
INCREMENTAL_MEGABYTES=16000

need_build_tools() {
  need cc:build-essential clang:clang protoc:protobuf-compiler pkg-config:pkg-config
  # bindgen loads libclang at build time
  ls /usr/lib/llvm-*/lib/libclang*.so* >/dev/null 2>&1 || need no-such-command:libclang-dev
  need_rust
}

# profile_directory PROFILE [TRIPLE]
profile_directory() { echo "$CARGO_TARGET_DIR/${2:+$2/}${1/#dev/debug}"; }

# rocksdb_level PROFILE: prints the level of optimization.
rocksdb_level() { if [ "$1" = dev ]; then echo 0; else echo 2; fi; }

# rocksdb_directory PROFILE [TRIPLE]: prints where the library is cached. Another version, recipe or compiler for
# the target gives another directory.
rocksdb_directory() {
  local triple=${2:-} version recipe
  local compiler=CXX_${triple//-/_}
  version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/version = "\(.*\)"/\1/p}' "$ROOT/Cargo.lock")
  recipe=$(grep -hvE '^ *(#|//) ' "$ROOT"/scripts/{build-rocksdb,lib/build-rocksdb/*} - <<<"${!compiler:-}" | sha256sum)
  echo "$CACHE/rocksdb/$version-${recipe:0:8}-O$(rocksdb_level "$1")${triple:+-$triple}"
}

# need_rocksdb PROFILE [TRIPLE]: builds RocksDB once for all clones. librocksdb-sys honours ROCKSDB_LIB_DIR.
need_rocksdb() {
  local dir began=$SECONDS
  dir=$(rocksdb_directory "$@")
  if [ ! -f "$dir/librocksdb.a" ]; then
    ROCKSDB_OPT_LEVEL=$(rocksdb_level "$1") "$ROOT/scripts/build-rocksdb" "$dir" "${2:-}"
    step "RocksDB took $((SECONDS - began)) s"
  fi
  export ROCKSDB_LIB_DIR=$dir ROCKSDB_STATIC=1
}

# wants_incremental MEGABYTES: the first incremental build takes more time and memory, which pays only for someone
# who edits the source. Their later builds stay incremental.
wants_incremental() {
  [ -z "${INCREMENTAL:-}" ] || { [ "$INCREMENTAL" = 1 ]; return; }
  [ "$1" -ge $INCREMENTAL_MEGABYTES ] && [ "${CI:-}" != true ] || return
  [[ $CLUSTERD_COMMIT = *-dirty || -d $CARGO_TARGET_DIR/incremental ]]
}

# configure_build PROFILE [TRIPLE]: checks that the build fits, and chooses its parallelism. Compiles nothing.
configure_build() {
  local jobs memory library=$LIBRARY_MEGABYTES
  [ -n "${BUILD_MEMORY[$1]:-}" ] || fail "unknown profile $1: use dev, quick, release or dist"
  need_resources "${BUILD_MEMORY[$1]}" $BUILD_DISK "$(profile_directory "$@")/deps/libclusterd-*.rlib"
  need_build_tools

  jobs=$(jobs_that_fit $JOB_MEGABYTES)
  export CARGO_BUILD_JOBS=${CARGO_BUILD_JOBS:-$((jobs > 0 ? jobs : 1))}
  export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$ROOT/scripts/lib/rustc-wrapper}
  # Otherwise jemalloc's Makefile compiles debug information, which no profile has for Rust.
  export CPPFLAGS=${CPPFLAGS:--g0}

  # The wrapper reads these.
  export SAVE_MEMORY='' LIBRARY_LOCK='' INCREMENTAL_DIR=''
  memory=$(available_megabytes)
  [ "$memory" -ge $((${BUILD_MEMORY[$1]} + SPARE_MEGABYTES)) ] || SAVE_MEMORY=1

  if [ "$1" = dev ] && wants_incremental "$memory"; then
    INCREMENTAL_DIR=$CARGO_TARGET_DIR/incremental
    library=$INCREMENTAL_MEGABYTES
  fi
  [ "$memory" -ge $((2 * library)) ] || LIBRARY_LOCK=$CARGO_TARGET_DIR/library.lock
}

# prepare_build PROFILE [TRIPLE]: call this before any Cargo command that compiles.
prepare_build() {
  configure_build "$@"
  need_rocksdb "$@"
}

# The unit tests of the whole library need more than the executable. Call this before prepare_build.
need_unit_test_resources() {
  BUILD_MEMORY["dev"]=$LIBRARY_MEGABYTES
  need_resources $LIBRARY_MEGABYTES $BUILD_DISK "$(profile_directory dev)/.fingerprint/*/test-lib-clusterd"
}

# build_executable PROFILE
build_executable() {
  local targets=(--bins)
  # There are no examples. Asking for them selects the dependencies' features as for the tests, without compiling
  # the tests' own dependencies. Otherwise the tests would compile tokio and all that uses it again.
  [ "$1" != dev ] || targets+=(--examples)

  step "Building clusterd ($1 profile)"
  (cd "$ROOT" && cargo build --locked --profile "$1" "${targets[@]}")
}

# need_executable PROFILE: exports CLUSTERD_BIN as an absolute path. Builds it unless the caller has set it.
need_executable() {
  if [ -z "${CLUSTERD_BIN:-}" ]; then
    prepare_build "$1"
    build_executable "$1"
    CLUSTERD_BIN=$(profile_directory "$1")/clusterd
  elif [ ! -f "$CLUSTERD_BIN" ] || [ ! -x "$CLUSTERD_BIN" ]; then
    fail "CLUSTERD_BIN=$CLUSTERD_BIN is not an executable"
  fi

  CLUSTERD_BIN=$(realpath --no-symlinks --canonicalize-missing "$CLUSTERD_BIN")
  export CLUSTERD_BIN
}

# is_optimized COMMAND...: the text is that of src/stdx/build_info.rs.
is_optimized() { [[ $("$@" --help) != *'This is a development build'* ]]; }
