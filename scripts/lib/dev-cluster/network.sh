# The network of scripts/dev-cluster: the switch, the outside client, cuts, and the ports on loopback.
# Sourced, never run.
# shellcheck shell=bash

families() { cat "$DIR/families" 2>/dev/null || echo ipv4; }

# addresses_of HOST: one on each line, the primary one first.
addresses_of() {
  local family
  for family in $(families); do
    if [ "$family" = ipv4 ]; then echo "$LINK.${1#host}"; else echo "$LINK6:${1#host}"; fi
  done
}

# address_of HOST: where the other hosts reach it.
address_of() {
  if [ "$(network)" = nat ]; then echo "$PUBLIC.${1#host}"; else addresses_of "$1" | sed -n 1p; fi
}
node_ips_of() { addresses_of "$1" | paste -sd,; }
api_of() { address_of "$1" | sed 's/.*:.*/[&]/; s/$/:6443/'; }

switch() { nsenter --target "$(cat "$DIR/switch.pid")" --net -- "$@"; }

client() {
  nsenter --target "$(cat "$DIR/client.pid")" --net -- \
    env KUBECONFIG="$DIR/hosts/host1/for-agents.yaml" "$@"
}

# make_namespace NAME: a network namespace that lasts as long as the process in NAME.pid.
make_namespace() {
  # shellcheck disable=SC2016 # the inner shell expands them
  setsid unshare --net -- bash -c 'echo $$ >"$0"; exec sleep infinity' "$DIR/$1.pid" </dev/null >/dev/null 2>&1 &
  until_true "the $1 exists" test -s "$DIR/$1.pid"
}

make_network() {
  make_namespace switch
  switch ip link add bridge type bridge
  switch ip link set bridge up
  case $(network) in
  rented) make_public_network ;;
  nat) make_nat ;;
  esac

  make_namespace client
  client ip link set lo up
  plug_in client "$(cat "$DIR/client.pid")" "$CLIENT"
}

# plug_in PORT PID NUMBER: connects the network namespace of a process to the switch.
plug_in() {
  local port=$1 pid=$2 number=$3 address mac
  # A network card keeps its address across a reboot.
  mac=$(printf '02:00:00:00:00:%02x' "$number")

  switch ip link add "$port" type veth peer name eth0 address "$mac" netns "$pid"
  switch ip link set "$port" master bridge up
  case $(network) in
  rented) plug_in_public "$@" ;;
  nat) add_routed_address "$pid" eth0 "$LINK" "$number"; return ;;
  esac

  for address in $(addresses_of "$number"); do
    if [[ $address = *:* ]]; then
      # An IPv4 address also survives a link that goes down.
      nsenter --target "$pid" --net -- sh -c 'echo 1 >/proc/sys/net/ipv6/conf/eth0/keep_addr_on_down'
      nsenter --target "$pid" --net -- ip address add "$address/64" dev eth0 nodad
    else
      nsenter --target "$pid" --net -- ip address add "$address/24" dev eth0
    fi
  done
  nsenter --target "$pid" --net -- ip link set eth0 up
}

# cut_link HOST [KIND]
cut_link() {
  case $2 in
  '') switch ip link set "$1" down ;;
  --silent) switch ip link set "$1" nomaster ;;
  --one-way)
    # Neighbour discovery passes, as ARP does.
    on "$1" nft 'add table inet dev-cluster-cut
      add chain inet dev-cluster-cut hear { type filter hook prerouting priority -500; }
      add rule inet dev-cluster-cut hear icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
      add rule inet dev-cluster-cut hear iifname "eth0" drop'
    ;;
  --api)
    local outside="{ $LINK.$CLIENT, $PUBLIC.$CLIENT }"
    on "$1" nft "add table inet dev-cluster-api
      add chain inet dev-cluster-api hear { type filter hook prerouting priority -500; }
      add rule inet dev-cluster-api hear iifname eth0 ip saddr != $outside tcp dport 6443 drop
      add rule inet dev-cluster-api hear iifname eth0 ip6 saddr != $LINK6:$CLIENT tcp dport 6443 drop
      add rule inet dev-cluster-api hear iifname eth0 tcp sport 6443 drop
      add chain inet dev-cluster-api speak { type filter hook postrouting priority 500; }
      add rule inet dev-cluster-api speak oifname eth0 ip daddr != $outside tcp sport 6443 drop
      add rule inet dev-cluster-api speak oifname eth0 ip6 daddr != $LINK6:$CLIENT tcp sport 6443 drop
      add rule inet dev-cluster-api speak oifname eth0 tcp dport 6443 drop"
    ;;
  *) fail "cut: $2 is not one of --silent, --one-way and --api" ;;
  esac
}

heal_link() {
  switch ip link set "$1" master bridge up
  on "$1" nft delete table inet dev-cluster-cut 2>/dev/null || true
  on "$1" nft delete table inet dev-cluster-api 2>/dev/null || true
}

link_state() {
  if ! switch ip -o link show "$1" 2>/dev/null | grep -q 'master bridge state UP'; then echo cut
  elif on "$1" nft list table inet dev-cluster-cut >/dev/null 2>&1; then echo deaf
  elif on "$1" nft list table inet dev-cluster-api >/dev/null 2>&1; then echo no-api
  else echo up; fi
}

# kubeconfig_for HOST ADDRESS:PORT: prints the master's kubeconfig with another server.
kubeconfig_for() { sed "s|https://[][0-9a-f.:]*:6443|https://$2|" "$(dir_of "$1")/kubeconfig.yaml"; }

free_port() {
  local port=$FIRST_API_PORT
  while (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do port=$((port + 1)); done
  echo "$port"
}

# Two small processes carry bytes from a port on loopback to a master: nothing is routed.
forward_api() {
  local host=$1 port dir
  dir=$(dir_of "$host")
  forward_inside "$host"

  # Clusters that start at the same time would choose the same port.
  exec 9<"$STATE"
  flock 9
  port=$(free_port)
  setsid socat "TCP-LISTEN:$port,bind=127.0.0.1,fork,reuseaddr,nodelay" "UNIX-CONNECT:$dir/api.sock" \
    </dev/null >>"$dir/forward.log" 2>&1 9<&- &
  echo $! >"$dir/forward.pid"
  until_true "port $port is open" bash -c "exec 3<>/dev/tcp/127.0.0.1/$port"
  exec 9<&-

  (umask 077 && kubeconfig_for "$host" "127.0.0.1:$port" >"$(kubeconfig_of "$host")")
  # For whoever called sudo.
  chown "${SUDO_UID:-0}" "$(kubeconfig_of "$host")"
}

forward_inside() {
  background "$1" "$(dir_of "$1")/forward-inside" \
    socat "UNIX-LISTEN:$(dir_of "$1")/api.sock,fork,unlink-early,mode=600" TCP:127.0.0.1:6443,nodelay
}
