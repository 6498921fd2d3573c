# Shared by the scripts: says what it does, installs what is missing, builds clusterd.
# Sourced, never run. No logic that belongs in the program.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/clusterd
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$CACHE/target}
# Makes Cargo recompile clusterd if another clone used that directory last; see build.rs.
export CLUSTERD_CHECKOUT=$ROOT

# Prints the checkout's commit, followed by -dirty if tracked files have changed.
checkout_commit() {
  [ -e "$ROOT/.git" ] || return 0
  git -C "$ROOT" describe --always --abbrev=40 --dirty --exclude '*' 2>/dev/null || true
}

# Only src/main.rs reads this, so a new commit does not recompile the library.
CLUSTERD_COMMIT=${CLUSTERD_COMMIT:-$(checkout_commit)}
export CLUSTERD_COMMIT

# shellcheck source=scripts/lib/resources.sh
. "$ROOT/scripts/lib/resources.sh"
# shellcheck source=scripts/lib/build.sh
. "$ROOT/scripts/lib/build.sh"

step() { printf '\033[1m==> %s\033[0m\n' "$*" >&2; }
warn() { printf 'warning: %s\n' "$*" >&2; }
fail() { printf 'error: %s\n' "$*" >&2; exit 1; }

# print_version PROGRAM COMMAND...: a peer's version, for scripts/bench record. Prints nothing if it is missing.
print_version() {
  local output
  output=$("${@:2}" 2>&1) || return 0
  [[ ! $output =~ [0-9]+(\.[0-9]+)+ ]] || echo "VERSION $1 | ${BASH_REMATCH[0]}"
}

as_root() {
  if [ "$(id -u)" = 0 ]; then "$@"; elif command -v sudo >/dev/null; then sudo "$@"
  else fail "this needs root: $*"; fi
}

can_be_root() { [ "$(id -u)" = 0 ] || sudo --non-interactive true 2>/dev/null; }

# need COMMAND:PACKAGE ... installs the packages whose commands are missing (Debian and Ubuntu).
need() {
  local missing=() pair
  for pair in "$@"; do
    PATH=$PATH:/usr/sbin:/sbin command -v "${pair%%:*}" >/dev/null || missing+=("${pair#*:}")
  done
  [ ${#missing[@]} = 0 ] && return
  command -v apt-get >/dev/null || fail "please install: ${missing[*]}"
  step "Installing ${missing[*]}"
  as_root apt-get update -qq
  as_root env DEBIAN_FRONTEND=noninteractive \
    apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

need_rust() {
  command -v cargo >/dev/null || PATH=$HOME/.cargo/bin:$PATH
  command -v cargo >/dev/null || fail "Rust is missing: see https://rustup.rs"
}

# need_conda COMMAND PACKAGE...: installs a program from conda-forge, if micromamba is installed.
need_conda() {
  local home=$CACHE/$1
  PATH=$home/bin:$PATH
  if [ ! -x "$home/bin/$1" ] && command -v micromamba >/dev/null; then
    step "Installing ${*:2}"
    micromamba create --quiet --yes --prefix "$home" --channel conda-forge "${@:2}" >&2
  fi
  command -v "$1" >/dev/null
}

# For clusters that tests start: they must not depend on how full this machine's disk is, or delay
# its shutdown.
use_test_node_settings() {
  export CLUSTERD_EVICTION_HARD='memory.available<100Mi' CLUSTERD_SHUTDOWN_GRACE_PERIOD=0
}

# The engine and its client. Debian packs them apart since 13.
need_engine() {
  need dockerd:docker.io
  need docker:docker-cli
}

# Installs upstream's control plane in $CACHE/kubernetes/bin, which must be on PATH, if micromamba is there.
need_upstream() {
  if ! command -v kube-apiserver >/dev/null && command -v micromamba >/dev/null; then
    step "Installing upstream's control plane"
    micromamba create --quiet --yes --prefix "$CACHE/kubernetes" --channel conda-forge \
      kubernetes-server=1.34 etcd
  fi
  command -v kube-apiserver >/dev/null
}

# Also as root, because few others may use its socket. A subshell, because as_root ends the shell
# where there is no sudo, and nobody would read why.
docker_answers() { docker version >/dev/null 2>&1 || (as_root docker version) >/dev/null 2>&1; }

# remove_stale_pid_file FILE PROGRAM: a killed daemon leaves its PID file. Docker takes any process or thread
# that has since got that number for the daemon, and then does not start.
remove_stale_pid_file() {
  local pid
  pid=$(as_root cat "$1" 2>/dev/null) || return 0
  [ "$(cat "/proc/$pid/comm" 2>/dev/null)" = "$2" ] || as_root rm -f "$1"
}

start_dockerd() {
  remove_stale_pid_file /var/run/docker.pid dockerd
  remove_stale_pid_file /var/run/docker/containerd/containerd.pid containerd

  # Docker outlives the caller, so it must not use the caller's temporary directory. Once that directory is
  # removed, every exec would fail.
  as_root env -u TMPDIR sh -c 'PATH=$PATH:/usr/sbin:/sbin setsid nohup dockerd >/tmp/dockerd.log 2>&1 &'
}

# Docker Engine, started here only where no init system does it.
need_docker() {
  need_engine
  need iptables:iptables
  if docker_answers; then return; fi
  if [ -d /run/systemd/system ]; then
    step "Starting Docker"
    as_root systemctl start docker
  else
    step "Starting dockerd (no init system here); log in /tmp/dockerd.log"
    start_dockerd
  fi
  local tries
  for tries in $(seq 100); do docker_answers && return; sleep 0.3; done
  as_root tail -5 /tmp/dockerd.log >&2 || true
  fail "Docker does not answer"
}

# need_unpacked COMMAND PACKAGE: puts a package's programs on PATH. Installing the package would need root,
# and would start a server's service on this machine.
need_unpacked() {
  local home=$CACHE/$2
  PATH=$PATH:$home/usr/bin
  command -v "$1" >/dev/null && return
  step "Unpacking $2"
  mkdir -p "$home"
  (cd "$home" && apt-get download -qq "$2" 2>/dev/null) ||
    { as_root apt-get update -qq && (cd "$home" && apt-get download -qq "$2"); } || return
  dpkg-deb -x "$home"/*.deb "$home"
}
