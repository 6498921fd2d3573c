# The private host of one scenario of scripts/shim-test, with its files in $HOME. Sourced, never run.
# shellcheck shell=bash

ADDRESS=10.96.8.1
TIMEOUT=$((90 + 3 * PODS))
declare -A PID_OF

export KUBECONFIG=$HOME/kubeconfig.yaml CLUSTERD_CONFIG=$HOME/config.yaml
ctl() { "$BIN" ctl "$@"; }
fail() { echo "FAILED: $*" >&2; exit 1; }
passed() { echo "ok ($SECONDS s): $*"; }

# expect WHAT ACTUAL EXPECTED
expect() {
  [ "$2" = "$3" ] || fail "$1: got '$2', expected '$3'"
  passed "$1"
}

# await COMMAND...: repeats the command until it succeeds.
await() {
  local deadline=$((SECONDS + TIMEOUT))
  until "$@" >last-attempt 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "$*: $(tail -5 last-attempt)"
    sleep 1
  done
}

# prints EXPECTED COMMAND...
prints() {
  local output
  output=$("${@:2}") || true
  echo "$output"
  [ "$output" = "$1" ]
}

# eventually WHAT EXPECTED COMMAND...
eventually() {
  await prints "${@:2}"
  passed "$1"
}

# spawn NAME COMMAND...
spawn() {
  "${@:2}" >>"$1.log" 2>&1 &
  PID_OF[$1]=$!
}

# stop NAME [SIGNAL]
stop() {
  kill "-${2:-TERM}" "${PID_OF[$1]}"
  wait "${PID_OF[$1]}" 2>/dev/null || true
}

# start_containerd [TIME]: how long it may take to kill the containers of a dead shim.
start_containerd() {
  cat >containerd.toml <<CONFIG
version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
timeouts = {"io.containerd.timeout.shim.cleanup" = "${1:-5s}"}
CONFIG
  spawn containerd containerd --config containerd.toml
  await ctr version
}

# start_dockerd [FLAG...]
start_dockerd() {
  echo '{}' >daemon.json
  spawn dockerd dockerd --config-file daemon.json --containerd /run/containerd/containerd.sock --bridge=none \
    --iptables=false --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "$CLUSTERD_CGROUP_ROOT" "$@"
  await docker version
}

# start_clusterd EXECUTABLE [GROUPING]
start_clusterd() {
  echo "${2:+shim-grouping: $2}" >config.yaml
  spawn clusterd "$1" server --node-ip $ADDRESS --node-name host --write-kubeconfig "$KUBECONFIG" \
    --disable monitoring,logging --eviction-hard= --shutdown-grace-period 0
  await ctl get serviceaccount/default node/host
}

import_busybox() {
  local library
  mkdir -p image/bin
  cp "$(command -v busybox)" image/bin/
  for library in $(ldd image/bin/busybox 2>/dev/null | grep -o '/[^ ]*'); do cp --parents "$library" image/; done
  chroot image /bin/busybox --install -s /bin
  tar -C image -c . | docker import - busybox:local >/dev/null
}

boot() {
  [ $$ = 1 ] || fail "this runs only in the namespaces that scripts/shim-test makes"
  cd "$HOME" || exit
  mkdir lib log data
  mount -t tmpfs -o mode=755 tmpfs /run
  mount --bind lib /var/lib
  mount --bind log /var/log
  mount --make-rshared /

  ip link add eth0 type veth peer name eth1
  ip address add $ADDRESS/24 dev eth0
  printf 'link set %s up\n' lo eth0 eth1 | ip -batch -

  start_containerd 5s
  start_dockerd --live-restore
  import_busybox
}

print_diagnostics() {
  set +e
  ctl get pods --field-selector status.phase!=Succeeded
  ctl get events --field-selector type=Warning | tail -15
  tail -n 12 "$HOME"/*.log
}
