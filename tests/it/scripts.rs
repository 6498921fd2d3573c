//! Tests the shell scripts on simulated hosts, where the caller is a non-root user with sudo and the
//! Docker CLI is a separate package.
//!
//! Package managers and compilers are stubbed or not needed, so nothing is installed or built.

use std::process::{Command, Stdio};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts");

/// Simulates a host where only root may use Docker and the CLI is missing until it is installed.
const NO_CLIENT: &str = r#"
. "$0/lib.sh"
PATH=/nowhere
id() { echo 1000; }
sudo() { AS_ROOT=1 "$@"; }
env() { "${@:2}"; }
apt-get() { [[ $* != *docker-cli* ]] || docker() { [ "${AS_ROOT:-}" = 1 ]; }; }
need_docker
"#;

/// Runs a script up to its `sudo` call, which fails unless the script passes on the binaries that it
/// built.
const NOTHING_BUILT: &str = r#"
stand_in() { printf '#!/bin/sh\n%s\n' "$2" >"$1" && chmod +x "$1"; }
stand_in id 'echo 1000'
stand_in apt-get ''
stand_in sudo 'case $* in
  env* | apt-get*) ;;
  *BENCH_LOAD*) [ -n "$BENCH_LOAD" ] && [ -n "$CLUSTERD_BIN" ] ;;
  *CLUSTERD_BIN*) [ -n "$CLUSTERD_BIN" ] ;;
  *) false ;;
esac'
stand_in cargo 'out=$CARGO_TARGET_DIR/release/build/librocksdb-sys-0/out
mkdir -p "$out" && : >"$out/librocksdb.a"
echo "Executable stand-in (/bin/sh)"'
unset CLUSTERD_BIN BENCH_LOAD
export XDG_CACHE_HOME=$PWD CARGO_TARGET_DIR=$PWD/target DEV_CLUSTER_DIR=$PWD/state
PATH=$PWD:$PATH "$0/$1" "$2"
"#;

/// Stops the recorded process, but not another one that has been given the same process ID.
const UP_DOWN: &str = r#"
set -e
sudo() { "$@"; }
export -f sudo
export CLUSTERD_PID_FILE=$PWD/pid
sleep 100 >/dev/null 2>&1 &
pid=$!
trap 'kill $pid 2>/dev/null || true' EXIT
echo "$pid 1" >pid
"$0/up" down
kill -0 $pid
echo "$pid $(cut -d ' ' -f 22 /proc/$pid/stat)" >pid
"$0/up" down
wait $pid || status=$?
[ "$status" = 143 ]
[ ! -e pid ]
"$0/up" down
"#;

/// Packages the executable `$1`, and runs the copies in both packages.
const PACKAGE: &str = r#"
set -ex
"$0/package" --executable "$1" --output .
sha256sum --check SHA256SUMS
dpkg-deb --field clusterd_*.deb Depends | grep -E '^libc6 \(>= 2\.[0-9]+\), .*libstdc\+\+6 \(>= [0-9.]+\)'
dpkg-deb --extract clusterd_*.deb deb
tar -xzf clusterd-*.tar.gz --strip-components=1
cmp clusterd deb/usr/bin/clusterd
./clusterd sample | cmp - "$0/sample.yaml"
grep -q support-bundle deb/usr/share/bash-completion/completions/clusterd
ls LICENSE deb/usr/share/doc/clusterd/copyright
! "$0/package" --executable LICENSE --output .
"#;

/// Runs a bash snippet in a temporary directory and asserts success.
fn succeeds(lines: &str, arguments: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("bash");
    command.args(["-c", lines, SCRIPTS]).args(arguments);
    let output = command.current_dir(dir.path()).stdin(Stdio::null()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {}: {stderr}", output.status);
}

#[test]
fn a_user_with_sudo_gets_docker_and_its_client() {
    succeeds(NO_CLIENT, &[]);
}

#[test]
fn scripts_build_before_they_switch_to_root() {
    succeeds(NOTHING_BUILT, &["dev-cluster", "1"]);
    succeeds(NOTHING_BUILT, &["bench", "startup"]);
}

#[test]
fn up_down_stops_only_the_process_that_was_started() {
    succeeds(UP_DOWN, &[]);
}

#[test]
fn an_executable_is_packaged_as_a_tarball_and_a_deb() {
    if ["dpkg-deb", "readelf"].into_iter().all(crate::support::installed) {
        succeeds(PACKAGE, &[env!("CARGO_BIN_EXE_clusterd")]);
    }
}
