# The hosts of scripts/dev-cluster: their namespaces, their power and their clocks. Sourced, never run.
# shellcheck shell=bash

hosts() { find "$DIR/hosts" -mindepth 1 -maxdepth 1 -regex '.*/host[0-9]+' -printf '%f\n' 2>/dev/null | sort -V; }
dir_of() { echo "$DIR/hosts/$1"; }
masters() { for host in $(hosts); do [ ! -e "$(dir_of "$host")/master" ] || echo "$host"; done; }

# alive PIDFILE WORD: the process of that file runs and is ours.
alive() {
  local pid
  pid=$(cat "$1" 2>/dev/null) && [ -n "$pid" ] &&
    tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | grep -qF -- "$2"
}
host_alive() { alive "$(dir_of "$1")/pid" "_host $NAME $1"; }

# `2` and `host2` name the same host.
host() {
  [ -n "${1:-}" ] || fail "which host? There are: $(hosts | tr '\n' ' ')"
  local host=host${1#host}
  [ -d "$(dir_of "$host")" ] || fail "no host $1 in cluster $NAME; there are: $(hosts | tr '\n' ' ')"
  echo "$host"
}

running_host() {
  local host
  host=$(host "$1") || exit
  host_alive "$host" || fail "$host is off: $SELF --name $NAME power-on $host"
  echo "$host"
}

# on HOST COMMAND…: runs it there, with what clusterd and its client look for.
on() {
  local host=$1 dir
  shift
  dir=$(dir_of "$host")
  local kubeconfig=$dir/kubeconfig.yaml
  [ -e "$dir/master" ] || kubeconfig=$DIR/hosts/host1/for-agents.yaml
  local preload=()
  [ ! -L "$dir/clock" ] || preload=("LD_PRELOAD=$DIR/clock.so" "DEV_CLUSTER_CLOCK=$dir/clock")
  nsenter --target "$(cat "$dir/pid")" --mount --uts --ipc --net --pid -- \
    env KUBECONFIG="$kubeconfig" CLUSTERD_CONFIG="$dir/config.yaml" \
    CLUSTERD_DATA_DIR="$dir/data" CLUSTERD_WRITE_KUBECONFIG="$dir/kubeconfig.yaml" \
    CLUSTERD_CGROUP_ROOT="/clusterd-dev-$NAME/$host" \
    PATH="$dir/bin:$PATH" "${preload[@]}" "$@"
}
# background HOST FILE COMMAND…: the same beside us; FILE.log and FILE.pid are about it.
background() {
  # shellcheck disable=SC2016 # the inner shell expands them
  on "$1" bash -c 'setsid "${@:2}" >>"$1.log" 2>&1 </dev/null & echo $! >"$1.pid"' background "${@:2}"
}

# The first process of a host: `_host NAME HOST`. It reaps what loses its parent.
first_process() {
  local dir pid
  dir=$(dir_of "$1")
  # /proc is still the machine's: this is our number there.
  read -r pid _ </proc/self/stat
  hostname "$1"
  mount --make-rprivate /
  mount -t proc proc /proc
  # A node mounts its directory here for CSI drivers.
  mkdir -p /var/lib/kubelet
  mount -t tmpfs -o mode=755 tmpfs /var/lib/kubelet
  # Sockets and states of engines live in /run: each host has its own.
  local resolv
  resolv=$(readlink -m /etc/resolv.conf)
  mount -t tmpfs -o mode=755 tmpfs /run
  mkdir -p "$(dirname "$resolv")"
  [ -e "$resolv" ] || : >"$resolv"
  # Charts mount these by hostPath: each host has its own, at the usual path.
  mkdir -p "$dir/log" "$dir/docker" /var/lib/docker
  mount --bind "$dir/log" /var/log
  mount --bind "$dir/docker" /var/lib/docker
  # `clusterd uninstall` deletes restic's cache, which must not be that of another host.
  mkdir -p "$dir/cache"
  mount --bind "$dir/cache" /var/cache
  [ ! -e "$dir/data.ext4" ] || mount -o loop "$dir/data.ext4" "$dir/data"
  mount --make-rshared /
  ip link set lo up
  [ ! -e "$DIR/boot" ] || "$DIR/boot"
  echo "$pid" >"$dir/pid.new" && mv "$dir/pid.new" "$dir/pid"
  local networks=(--bridge=none --iptables=false)
  [ ! -e "$DIR/docker-networks" ] || networks=()
  dockerd --data-root /var/lib/docker "${networks[@]}" \
    --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "/clusterd-dev-$NAME/$1" \
    >"$dir/docker.log" 2>&1 &
  sleep infinity &
  while :; do wait -n || true; done
}

# Prints its argument if that is a whole number, and fails otherwise.
seconds() {
  [[ $1 =~ ^[-+]?[0-9]+$ ]] || fail "give the clock's shift in whole seconds, such as 0 or -420"
  echo "$1"
}

# make_clocks SECONDS: builds the library that `on` preloads. host1 starts with this shift, and each later host
# with the one that host1 has by then.
make_clocks() {
  cc -O2 -Wall -shared -fPIC -o "$DIR/clock.so" "$ROOT/scripts/lib/dev-cluster/clock.c"
  echo "$1" >"$DIR/first-clock"
}

# set_clock HOST SECONDS
set_clock() {
  local target
  [ -e "$DIR/clock.so" ] || fail "the hosts of $NAME have no clocks of their own; make the cluster with --clock 0"
  target=$(seconds "$2")
  ln -sfn -- "$target" "$(dir_of "$1")/clock"
}

make_host() {
  local host=$1 dir
  dir=$(dir_of "$host")
  mkdir -p "$dir/bin"
  : >"$dir/config.yaml"
  [ ! -e "$DIR/clock.so" ] || set_clock "$host" "$(readlink "$DIR/hosts/host1/clock" || cat "$DIR/first-clock")"
  boot_host "$host"
}

boot_host() {
  local host=$1 dir
  dir=$(dir_of "$host")
  setsid unshare --net --mount --uts --ipc --pid --fork -- \
    "$SELF" _host "$NAME" "$host" </dev/null >"$dir/host.log" 2>&1 &
  until_true "$host exists" test -s "$dir/pid"
  plug_in "$host" "$(cat "$dir/pid")" "${host#host}"
}

# Processes, mounts, links and addresses are lost; files stay.
power_off() {
  local host=$1 dir pid
  dir=$(dir_of "$host")
  pid=$(cat "$dir/pid")

  # The kernel closes the sockets of a killed process, and nobody may hear that.
  switch ip link set "$host" nomaster
  [ "$(network)" != rented ] || switch ip link delete "$host-public"
  kill -KILL "$pid"

  # The link may have gone with the host's namespace already.
  switch ip link delete "$host" 2>/dev/null || true
  until_true "$host is off" test ! -e "/proc/$pid"
  rm -f "$dir/pid" "$dir/clusterd.pid" "$dir/paused"
}

# Moves an agent's data directory into an image that each boot mounts. Only that host then sees the files.
move_to_own_disk() {
  local dir
  dir=$(dir_of "$1")
  [ ! -e "$dir/master" ] || fail "own-disk: $1 is a master; name an agent"
  [ ! -e "$dir/data.ext4" ] || return 0
  need mkfs.ext4:e2fsprogs

  power_off "$1"
  mkfs.ext4 -q -d "$dir/data" "$dir/data.ext4" 4G
  find "$dir/data" -mindepth 1 -delete
  power_on "$1"
}

# reboot_host HOST [--bare]
reboot_host() {
  [[ $2 =~ ^(--bare)?$ ]] || usage
  power_off "$1"
  if [ -z "$2" ]; then power_on "$1"; else boot_host "$1" && prepare_host "$1"; fi
}

power_on() {
  local host=$1
  ! host_alive "$host" || fail "$host is on already"
  boot_host "$host"
  start_clusterd "$host"
  [ ! -e "$(dir_of "$host")/master" ] || forward_inside "$host"
}
