# What the suites of tests/suites share: prerequisites, a cluster, and its removal. Sourced, never run.
# shellcheck shell=bash source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/lib/common.sh"
PATH=$PATH:/usr/sbin:/sbin
export DEV_CLUSTER_DIR=${DEV_CLUSTER_DIR:-/var/lib/clusterd-dev}

# The commit of the previous release, from which the suites upgrade.
# shellcheck disable=SC2034 # the suites read it
LAST_RELEASE=cdd13397

# Prints the comment at the top of the running script.
print_help() { sed -n '2,/^# shellcheck/{/shellcheck/d;s/^# \{0,1\}//p}' "$0"; }
usage() { print_help >&2; exit 2; }

# without_comments FILE: prints the lines that are neither comments nor empty.
without_comments() { grep -v -e '^#' -e '^$' "$1"; }

# not_run ADVICE: ends a suite whose prerequisite is missing, so that scripts/verify can tell that from a failure.
not_run() {
  echo "$1" >>"${VERIFY_NOT_RUN:-/dev/null}"
  fail "$1"
}

need_root() { [ "$(id -u)" = 0 ] || not_run "run this as root"; }
need_kubectl() { need_conda kubectl kubernetes-client || need kubectl:kubernetes-client; }

# need_path VARIABLE WHAT
need_path() { [ -e "${!1:-}" ] || not_run "set $1 to $2"; }

# need_release COMMIT: sets CLUSTERD_OLD_BIN to the executable of that release, which is built once.
need_release() {
  local source=$CACHE/releases/$1/source
  export CLUSTERD_OLD_BIN=$CACHE/releases/$1/clusterd
  [ ! -x "$CLUSTERD_OLD_BIN" ] || return 0

  git -C "$ROOT" cat-file -e "$1" || not_run "fetch commit $1, or put its executable at $CLUSTERD_OLD_BIN"
  mkdir -p "$source"
  git -C "$ROOT" archive "$1" | tar -xm -C "$source"

  # In our target directory, Cargo would take this build for ours: both have the same path within their workspace.
  step "Building release $1"
  (
    prepare_build release
    cd "$source" || exit
    env -u CLUSTERD_COMMIT -u LIBRARY_LOCK cargo build --locked --release --target-dir target
  )

  mv "$source/target/release/clusterd" "$CLUSTERD_OLD_BIN"
  rm -rf "$source"
}

# cargo_test ARGUMENT...: unlike `cargo test`, it fails if the filter matches nothing.
cargo_test() {
  [ -z "${CLUSTERD_BIN:-}" ] || need_executable dev
  [ "$1" != --lib ] || need_unit_test_resources
  prepare_build dev
  make_work_directory

  (cd "$ROOT" && cargo test --locked "$@") | tee "$WORK/output"
  grep -q '^test result: ok. [1-9]' "$WORK/output" || fail "no test ran: cargo test $*"
}

CLEAN_UPS=()

# at_exit FUNCTION: the last one added runs first, and one that fails does not stop the others.
at_exit() {
  CLEAN_UPS=("$1" "${CLEAN_UPS[@]}")
  trap run_clean_ups EXIT
}

run_clean_ups() {
  local status=$? function
  for function in "${CLEAN_UPS[@]}"; do
    "$function" || status=1
  done
  exit "$status"
}

# Sets WORK. It is not in /tmp, which may be in memory.
make_work_directory() {
  WORK=$(mktemp -d -p "${TMPDIR:-/var/tmp}")
  at_exit remove_work_directory
}

remove_work_directory() { rm -rf "$WORK"; }

KEEP_CLUSTER=''
cluster() { "$ROOT/scripts/dev-cluster" --name "$CLUSTER" "$@"; }
on() { cluster exec "$@"; }

# start_cluster NAME HOSTS [OPTION...]: sets CLUSTER and CLUSTER_DIR. The cluster is removed at the exit, unless
# KEEP_CLUSTER is set.
start_cluster() {
  CLUSTER=$1-$$
  CLUSTER_DIR=$DEV_CLUSTER_DIR/$CLUSTER
  at_exit remove_cluster
  cluster "${@:2}"
}

remove_cluster() {
  if [ -n "$KEEP_CLUSTER" ]; then
    step "Remove the cluster with: scripts/dev-cluster --name $CLUSTER down"
  else
    cluster down
  fi
}

# isolated [VARIABLE=VALUE...] COMMAND...: runs it as root. Without the caller's environment, no proxy variable or
# kubeconfig leads a client elsewhere.
isolated() {
  as_root env -i "PATH=$PATH" "HOME=$HOME" "CLUSTERD_BIN=$CLUSTERD_BIN" "DEV_CLUSTER_DIR=$DEV_CLUSTER_DIR" \
    "PYTHONPATH=$ROOT/tests" PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1 "$@"
}

# From there, a command reaches every master, kubelet and pod directly.
in_first_hosts_network() { isolated nsenter --target "$(as_root cat "$CLUSTER_DIR/hosts/host1/pid")" --net -- "$@"; }
