//! Tests the shell scripts on simulated hosts, where the caller is a non-root user with sudo and the
//! Docker CLI is a separate package.
//!
//! External commands are stubbed, so nothing is installed, built or started.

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
  *CLUSTERD_BIN*) [ -n "$CLUSTERD_BIN" ] ;;
  *BENCH_LOAD*) [ -n "$BENCH_LOAD" ] ;;
  *) false ;;
esac'
stand_in cargo 'out=$CARGO_TARGET_DIR/release/build/librocksdb-sys-0/out
mkdir -p "$out" && : >"$out/librocksdb.a"
echo "Executable stand-in (/bin/sh)"'
unset CLUSTERD_BIN BENCH_LOAD
export XDG_CACHE_HOME=$PWD CARGO_TARGET_DIR=$PWD/target DEV_CLUSTER_DIR=$PWD/state
PATH=$PWD:$PATH "$0/$1" "$2"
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
