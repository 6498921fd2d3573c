//! Tests the shell scripts on simulated hosts, where the caller is a non-root user with sudo and the
//! Docker CLI is a separate package.
//!
//! Package managers and compilers are stubbed or not needed, so nothing is installed or built.

use std::process::{Command, Stdio};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts");

/// Simulates a host where only root may use Docker and the CLI is missing until it is installed.
const NO_CLIENT: &str = r#"
. "$0/lib/common.sh"
PATH=/nowhere
id() { echo 1000; }
sudo() { AS_ROOT=1 "$@"; }
env() { "${@:2}"; }
apt-get() { [[ $* != *docker-cli* ]] || docker() { [ "${AS_ROOT:-}" = 1 ]; }; }
need_docker
"#;

/// Starts Docker with a shell line in its place, which prints the temporary directory that Docker would get.
const DOCKER_TEMPORARY_DIRECTORY: &str = r#"
. "$0/lib/common.sh"
as_root() { "${@:1:$#-1}" 'echo "${TMPDIR:-the default}"'; }
export TMPDIR=$PWD
[ "$(start_dockerd)" = 'the default' ]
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
export BUILD_ANYWAY=1 XDG_CACHE_HOME=$PWD CARGO_TARGET_DIR=$PWD/target DEV_CLUSTER_DIR=$PWD/state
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

/// Packages and signs the executable `$1`, and compares the copies in the three packages.
const PACKAGE: &str = r#"
set -ex
minisign -G -W -p key.pub -s key.secret
export CLUSTERD_SECRET_KEY_FILE=key.secret CLUSTERD_PUBLIC_KEY=$(tail -1 key.pub)
echo old >clusterd_0.0.1_amd64.deb
CLUSTERD_RELEASE_URL=https://releases.example/clusterd "$0/package" --executable "$1" --output .
rm clusterd_0.0.1_amd64.deb

minisign -V -p key.pub -m SHA256SUMS
sha256sum --check SHA256SUMS
[ "$(wc -l <SHA256SUMS)" = 5 ]
grep -xF "DEFAULT_PUBLIC_KEY='$CLUSTERD_PUBLIC_KEY'" install.sh
grep -xF "DEFAULT_SOURCE='https://releases.example/clusterd'" install.sh

read -r _ version commit < <("$1" --version | tr -d '()')
[ "$(dpkg-deb --field clusterd_*.deb Version)" = "$version" ]
dpkg-deb --field clusterd_*.deb Description | grep "commit $commit"
dpkg-deb --field clusterd_*.deb Depends | grep -E '^libc6 \(>= 2\.[0-9]+\), .*libstdc\+\+6 \(>= [0-9.]+\)'
dpkg-deb --extract clusterd_*.deb deb
tar -xzf clusterd-*.tar.gz --strip-components=1
cmp clusterd deb/usr/bin/clusterd
./clusterd sample | cmp - "$0/sample.yaml"
grep -q support-bundle deb/usr/share/bash-completion/completions/clusterd
ls LICENSE deb/usr/share/doc/clusterd/copyright
ls {.,deb/usr/share/doc/clusterd}/docs/{README.md,guides/troubleshooting.md}

query() { rpm --dbpath "$PWD/database" --query --package clusterd-*.rpm "$@"; }
[ "$(query --queryformat '%{VERSION}')" = "$version" ]
query --dump | grep -E "^/usr/bin/clusterd .* $(sha256sum <clusterd | cut -c 1-64) 0100755 root root"
query --requires | grep '^libc.so.6(GLIBC_2'
query --scripts | grep 'try-restart clusterd'

grep -q '"pkg:generic/rocksdb@' clusterd-*.cdx.json
grep -q '"pkg:cargo/tokio@' clusterd-*.cdx.json
grep -q '"pkg:npm/' clusterd-*.cdx.json
[ "$(grep -c '"pkg:cargo/proptest@' clusterd-*.cdx.json)" = 0 ]

"$0/package" --tag v0.0.1 2>&1 | grep 'not the version in Cargo.toml'
! "$0/package" --executable LICENSE --output .
"#;

/// Fails if a build without the tests' dependencies has tokio's paused clock.
const NO_TEST_FEATURES: &str = r#"
set -e
cd "$0/.."
features=$(cargo tree --locked --edges normal --invert tokio --depth 0 --format '{f}')
[[ $features = *rt-multi-thread* && $features != *test-util* ]]
"#;

/// Checks which folders the unit tests of a folder are compiled with.
const SLICES: &str = r#"
set -eo pipefail
cd "$0/.."
. scripts/lib/test/unit.sh
units() { slice_units "$(unit_of_test "$1")" | xargs; }
[ "$(units stdx)" = stdx ]
[ "$(units etcd::watch)" = 'etcd stdx store' ]
[ "$(units controllers)" = 'client controllers interfaces model object reconcile stdx volume_worker' ]
[ "$(units cli::ctl::stack)" = 'cli/ctl client compose interfaces model object reconcile stdx volume_worker' ]
[[ $(units ingress::acme) != *ownership* && $(units ingress::ownership) = *'ingress ingress/ownership'* ]]
[ -z "$(unit_of_test cli)" ]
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

/// Runs a function of a file in `tests/it/scripts/`, if the programs that it needs are installed.
fn case_succeeds(file: &str, function: &str, programs: &[&str]) {
    if programs.iter().copied().all(crate::support::installed) {
        succeeds(r#"SCRIPTS=$0; . "$0/../tests/it/scripts/$1"; set -x; "$2""#, &[file, function]);
    }
}

#[test]
fn a_user_with_sudo_gets_docker_and_its_client() {
    succeeds(NO_CLIENT, &[]);
}

#[test]
fn docker_does_not_keep_the_temporary_directory_of_the_script_that_starts_it() {
    succeeds(DOCKER_TEMPORARY_DIRECTORY, &[]);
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
fn an_executable_is_packaged_as_a_signed_release() {
    if ["dpkg-deb", "readelf", "rpmbuild", "minisign"].into_iter().all(crate::support::installed) {
        succeeds(PACKAGE, &[env!("CARGO_BIN_EXE_clusterd")]);
    }
}

#[test]
fn a_release_without_a_key_is_published_as_unsigned() {
    case_succeeds("release.sh", "publishes_without_a_key", &["dpkg-deb", "git"]);
}

#[test]
fn a_release_with_a_key_is_signed_once_for_both_architectures() {
    case_succeeds("release.sh", "signs_both_architectures", &["dpkg-deb", "git", "minisign"]);
}

#[test]
fn an_incomplete_or_foreign_release_is_not_published() {
    case_succeeds("release.sh", "refuses_a_wrong_release", &["dpkg-deb", "git"]);
}

#[test]
fn the_shipped_build_has_no_test_features() {
    succeeds(NO_TEST_FEATURES, &[]);
}

#[test]
fn unit_tests_compile_only_the_folders_that_they_import() {
    succeeds(SLICES, &[]);
}

#[test]
fn the_installer_verifies_with_minisign_or_openssl() {
    case_succeeds("install.sh", "verifies_with_either_program", &["minisign", "openssl"]);
}

#[test]
fn the_installer_installs_docker_only_where_it_is_needed() {
    case_succeeds("install.sh", "installs_docker_only_where_it_is_needed", &["minisign"]);
}

#[test]
fn the_installer_waits_while_apt_downloads() {
    case_succeeds("install.sh", "waits_while_apt_downloads", &["minisign"]);
}

#[test]
fn the_installer_waits_for_apt_and_ignores_a_broken_source() {
    case_succeeds("install.sh", "waits_for_apt_and_ignores_a_broken_source", &["minisign"]);
}

#[test]
fn the_installer_gives_its_docker_the_proxy() {
    case_succeeds("install.sh", "gives_its_docker_the_proxy", &["minisign"]);
}

#[test]
fn the_installer_asks_rpm_for_no_second_signature() {
    case_succeeds("install.sh", "asks_rpm_for_no_second_signature", &[]);
}

#[test]
fn the_installer_installs_restic_if_it_can() {
    case_succeeds("install.sh", "installs_restic_if_it_can", &["minisign"]);
}

#[test]
fn a_forged_or_damaged_release_changes_nothing() {
    case_succeeds("install.sh", "refuses_forged_and_damaged_releases", &["minisign", "openssl"]);
}

#[test]
fn a_cut_download_changes_nothing() {
    case_succeeds(
        "install.sh",
        "downloads_and_refuses_a_cut_download",
        &["minisign", "curl", "python3"],
    );
}

#[test]
fn a_cut_installer_changes_nothing() {
    case_succeeds("install.sh", "a_cut_installer_does_nothing", &["minisign"]);
}

#[test]
fn available_memory_is_that_of_the_tightest_cgroup() {
    case_succeeds("build.sh", "finds_the_tightest_limit", &[]);
}

#[test]
fn builds_choose_their_parallelism_by_the_memory() {
    case_succeeds("build.sh", "fits_the_parallelism_to_the_memory", &[]);
}

#[test]
fn a_first_build_is_refused_without_enough_memory_or_disk() {
    case_succeeds("build.sh", "refuses_a_first_build_that_cannot_fit", &[]);
}

#[test]
fn a_build_adds_the_swap_that_a_small_machine_lacks() {
    case_succeeds("build.sh", "adds_the_swap_that_a_small_machine_lacks", &[]);
}

#[test]
fn a_package_is_optimized_best_where_that_fits_or_is_asked_for() {
    case_succeeds("build.sh", "optimizes_best_where_it_fits_or_is_asked_for", &[]);
}

#[test]
fn the_tests_compile_nothing_again_that_up_has_compiled() {
    case_succeeds("build.sh", "tests_reuse_every_unit_of_the_executable", &["cargo"]);
}

#[test]
fn benchmarks_refuse_a_development_build() {
    let script = match env!("CLUSTERD_PROFILE") {
        "release" => r#". "$0/lib/common.sh"; is_optimized "$1""#,
        _ => {
            r#"CLUSTERD_BIN=$1 "$0/bench" queues --help 2>&1 | grep '^error: .*development build'"#
        }
    };
    succeeds(script, &[env!("CARGO_BIN_EXE_clusterd")]);
}

#[test]
fn rocksdb_is_compiled_in_units() {
    case_succeeds("rocksdb.sh", "units_hold_each_needed_file_once", &["ar"]);
}

#[test]
fn rocksdb_is_compiled_file_by_file_if_memory_is_short_or_a_unit_fails() {
    case_succeeds("rocksdb.sh", "falls_back_to_the_plain_build", &[]);
}

#[test]
fn verify_succeeds_only_if_every_suite_ran_and_passed() {
    case_succeeds("verify.sh", "reports_each_outcome", &[]);
}

#[test]
fn verify_repeats_a_passed_suite_only_for_another_executable_or_source() {
    case_succeeds("verify.sh", "repeats_only_after_a_change", &[]);
}

#[test]
fn verify_cleans_up_and_resumes_after_a_signal() {
    case_succeeds("verify.sh", "resumes_after_a_signal", &[]);
}

#[test]
fn verify_selects_the_suites_of_the_gate() {
    case_succeeds("verify.sh", "selects_the_gate", &[]);
}

#[test]
fn verify_can_allow_a_missing_prerequisite_but_no_failure() {
    case_succeeds("verify.sh", "allows_only_missing_prerequisites", &[]);
}

#[test]
fn the_e2e_suite_leaves_out_only_the_listed_specs() {
    case_succeeds("verify.sh", "leaves_out_only_the_listed_specs", &[]);
}

#[test]
fn a_decision_about_a_default_needs_a_running_test_a_section_or_a_reason() {
    case_succeeds("defaults.sh", "refuses_a_line_without_evidence", &["python3"]);
}

#[test]
fn gates_that_a_release_turns_on_are_listed_until_they_have_a_decision() {
    case_succeeds("defaults.sh", "lists_the_new_gates_without_a_line", &["python3"]);
}
