# The cases of tests/it/scripts/mod.rs for scripts/build-rocksdb, with stand-ins for the compilers.
# shellcheck shell=bash
set -euo pipefail

# Cargo's stand-in names the source, and "builds" a library that says how it was built.
set_up() {
  mkdir bin librocksdb-sys-0
  printf '%s\n' db/{1..12}.cc utilities/transactions/transaction_base.cc >librocksdb-sys-0/rocksdb_lib_sources.txt

  cat >bin/cargo <<SCRIPT
#!/bin/sh
[ "\$1" != metadata ] || exec echo '"manifest_path":"$PWD/librocksdb-sys-0/Cargo.toml"'
out=\$CARGO_TARGET_DIR/release/build/librocksdb-sys-0/out
mkdir -p "\$out" && echo "plain \$*" >"\$out/librocksdb.a"
SCRIPT

  # An object file is a copy of its source, if that exists.
  cat >bin/c++ <<'SCRIPT'
#!/usr/bin/env bash
[ "$1" != -dumpmachine ] || exec echo x86_64-linux-gnu
cat "${@: -3:1}" >"${@: -1}" 2>/dev/null
[ -z "${COMPILER_FAILS:-}" ]
SCRIPT

  chmod +x bin/*
  PATH=$PWD/bin:$PATH
  unset CXX AR
}

# with_free_memory MEGABYTES: builds on a simulated machine.
with_free_memory() {
  mkdir -p proc/self
  : >proc/self/cgroup
  echo "MemAvailable: $(($1 * 1024)) kB" >proc/meminfo
  export FAKE_MACHINE=$PWD

  rm -rf out
  CARGO_BUILD_JOBS=8 "$SCRIPTS/build-rocksdb" out 2>log
  [ "$(ls out)" = librocksdb.a ]
}

units_hold_each_needed_file_once() {
  set_up
  with_free_memory 2600

  grep -q '1 at a time' log
  [ "$(ar p out/librocksdb.a unit{1..6}.o)" = "$(printf '#include "db/%s.cc"\n' {1..12})" ]
}

falls_back_to_the_plain_build() {
  set_up
  with_free_memory 2100
  grep -q '^plain .* --jobs 2 ' out/librocksdb.a

  COMPILER_FAILS=1 with_free_memory 2600
  grep -q '^plain ' out/librocksdb.a
}
