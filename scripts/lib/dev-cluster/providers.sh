# The networks `rented` and `nat` of scripts/dev-cluster. The switch is also the providers' router, and leads nowhere
# else. Sourced, never run.
# shellcheck shell=bash

PUBLIC=198.51.100
ROUTER=252

network() { cat "$DIR/network" 2>/dev/null || echo lan; }

# make_router BRIDGE PREFIX
make_router() {
  # A redirect would tell the hosts that they share a bridge, and can go around the router.
  switch sysctl --quiet --ignore net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=0 \
    net.ipv4.conf.{all,"$1"}.send_redirects=0
  switch ip address add "$2.$ROUTER/24" dev "$1"
}

make_public_network() {
  switch ip link add public address 02:00:00:00:01:00 up type bridge
  make_router public $PUBLIC
  switch nft "add table ip provider
    add chain ip provider firewall { type filter hook forward priority 0; policy drop; }
    add rule ip provider firewall ct state established,related accept
    add rule ip provider firewall tcp dport { 22, 80, 443 } accept
    add rule ip provider firewall ip daddr $PUBLIC.$CLIENT accept"
}

make_nat() {
  # Without an address of its own, a bridge changes it when ports come and go.
  switch ip link set bridge address 02:00:00:00:01:00
  make_router bridge "$LINK"
  switch nft "add table ip provider
    add chain ip provider in { type nat hook prerouting priority -100; }
    add rule ip provider in dnat ip prefix to ip daddr map { $PUBLIC.0/24 : $LINK.0/24 }
    add chain ip provider firewall { type filter hook forward priority 0; policy drop; }
    add rule ip provider firewall ct status dnat accept
    add chain ip provider out { type nat hook postrouting priority 100; }
    add rule ip provider out snat ip prefix to ip saddr map { $LINK.0/24 : $PUBLIC.0/24 }"
}

# add_routed_address PID INTERFACE PREFIX NUMBER: an address without neighbours, and the default route.
add_routed_address() {
  nsenter --target "$1" --net -- ip -batch - <<END
address add $3.$4/32 dev $2
link set $2 up
route add $3.$ROUTER dev $2
route add default via $3.$ROUTER
END
}

# plug_in_public PORT PID NUMBER
plug_in_public() {
  switch ip link add "$1-public" up master public type veth \
    peer name eth1 address "$(printf '02:00:00:00:01:%02x' "$3")" netns "$2"
  add_routed_address "$2" eth1 $PUBLIC "$3"
}
