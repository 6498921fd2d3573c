# Pods and Services work between two nodes over WireGuard, in IPv4 and IPv6, and no pod traffic is in clear text.
# shellcheck shell=bash

# The agent runs in the namespace of the outside host, and shares Docker with the server.
on_agent() { nsenter --net=/run/netns/outside "$@"; }
public_key() { ctl get node "$1" -o 'jsonpath={.metadata.annotations.clusterd\.io/wireguard-public-key}'; }
download() { [ "$("$@" | wc -c)" = 200000 ]; }
pod_downloads() { download ctl exec client -- timeout 30 wget -qO- "$1"; }
delete_pods() { ctl delete pod web client --grace-period=1 >/dev/null; }

# start_nodes HOST [FLAG...]: HOST is the server's address as in a URL.
start_nodes() {
  clusterd install server --pod-network wireguard --node-name first --node-ip "${1//[][]/}" "${@:2}" >install.out
  printed_commands '^ufw ' install.out | bash -e >/dev/null
  clusterd token create >join.txt 2>token.out
  printed_commands '^ufw ' token.out | bash -e >/dev/null || true
  ufw allow 30080/tcp >/dev/null
  touch agent.yaml
  systemd-run --quiet --collect --unit agent nsenter --net=/run/netns/outside clusterd agent --node-name second \
    --join "https://$1:6443" --token-file /root/join.txt --data-dir /var/lib/second --config /root/agent.yaml
  eventually "the agent is ready" ctl wait node/second --for=condition=Ready
}

remove_nodes() {
  delete_pods
  systemctl stop agent
  clusterd uninstall --yes >/dev/null
  on_agent clusterd uninstall --yes --data-dir /var/lib/second --node-name second >/dev/null
  expect "links after uninstall" "$(ip -brief link | grep -c clusterd || true)" 0
}

count_clear_text() {
  on_agent nft -f - <<'RULES'
table inet wire {
  counter clear {}
  chain pods { ip daddr 10.42.0.0/16 counter name clear; ip6 daddr fd00:42::/56 counter name clear; }
  chain input { type filter hook prerouting priority -400; iifname eth0 jump pods; }
  chain output { type filter hook postrouting priority 400; oifname eth0 jump pods; }
}
RULES
}

start_pods() {
  create_pod web 'mkdir /www; head -c 200000 /dev/zero >/www/index.html; httpd -f -h /www' 'nodeName: second'
  create_pod client "$IDLE" 'nodeName: first'
  ctl apply -f - >/dev/null <<<'{apiVersion: v1, kind: Service, metadata: {name: web},
    spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}}'
  wait_for_pod web
  wait_for_pod client
}

# expect_both_families MTU
expect_both_families() {
  local address addresses
  read -ra addresses <<<"$(pod_field web '.status.podIPs[*].ip')"
  expect "the number of addresses" "${#addresses[@]}" 2

  for address in "${addresses[@]}"; do
    [[ $address != *:* ]] || address="[$address]"
    eventually "a pod reaches $address" pod_downloads "http://$address/"
  done
  eventually "a pod reaches a Service" pod_downloads http://web.default.svc.cluster.local/
  expect "the MTU" "$(ctl exec client -- cat /sys/class/net/eth0/mtu)" "$1"
}

check_ipv4() {
  start_nodes 198.51.100.1
  grep -q '8472/udp (WireGuard)' install.out || fail "install did not report the closed port"
  start_pods
  eventually "a pod reaches a remote pod" pod_downloads "http://$(pod_field web .status.podIP)/"
  eventually "a pod reaches a Service" pod_downloads http://web.default.svc.cluster.local/
  eventually "a NodePort reaches a remote pod" download curl -sS --max-time 30 http://198.51.100.1:30080/
  expect "the MTU" "$(ctl exec client -- cat /sys/class/net/eth0/mtu)" 1440

  local key
  key=$(public_key first)
  systemctl restart clusterd
  eventually "traffic flows after a restart" pod_downloads http://web.default.svc.cluster.local/
  expect "the key after a restart" "$(public_key first)" "$key"
  ip link delete clusterd-wg
  eventually "traffic flows after the link was deleted" pod_downloads http://web.default.svc.cluster.local/
  [ "$(public_key first)" != "$key" ] || fail "the new link has the old key"

  clusterd check >check.out
  grep -q 'link clusterd-wg' check.out || fail "check does not list the link"
}

check_added_ipv6_over_ipv4() {
  delete_pods
  clusterd install server --cluster-cidr 10.42.0.0/16,fd00:42::/56 --service-cidr 10.43.0.0/16,fd00:43::/112 >install.out
  printed_commands '^ufw ' install.out | bash -e >/dev/null
  systemctl restart agent
  eventually "the agent has an IPv6 pod CIDR" on_agent grep -q clusterd-wg /proc/net/if_inet6

  start_pods
  expect_both_families 1440
}

check_both_over_ipv6() {
  ip address add 2001:db8::1/64 dev outside nodad
  on_agent ip address add 2001:db8::2/64 dev eth0 nodad
  ufw --force reset >/dev/null
  ufw --force enable >/dev/null

  start_nodes '[2001:db8::1]' --cluster-cidr fd00:42::/56,10.42.0.0/16 --service-cidr fd00:43::/112,10.43.0.0/16
  start_pods
  expect_both_families 1420
  eventually "a NodePort reaches a remote pod" download curl -sS --max-time 30 'http://[2001:db8::1]:30080/'
}

scenario() {
  start_outside_host
  count_clear_text
  ufw --force enable >/dev/null
  dpkg -i "$PACKAGE" >/dev/null

  check_ipv4
  check_added_ipv6_over_ipv4
  remove_nodes

  check_both_over_ipv6
  remove_nodes
  expect "packets in clear text" "$(on_agent nft list counter inet wire clear | awk '/packets/ {print $2}')" 0
}
