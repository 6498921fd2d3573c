# Pods and Services work between two nodes over WireGuard, and no pod traffic crosses the wire in clear text.
# shellcheck shell=bash

# The agent runs in the namespace of the outside host, and shares Docker with the server.
on_agent() { nsenter --net=/run/netns/outside "$@"; }
public_key() { ctl get node "$1" -o 'jsonpath={.metadata.annotations.clusterd\.io/wireguard-public-key}'; }
download() { [ "$("$@" | wc -c)" = 200000 ]; }
pod_downloads() { download ctl exec client -- timeout 30 wget -qO- "$1"; }

start_nodes() {
  start_outside_host
  ufw --force enable >/dev/null
  dpkg -i "$PACKAGE" >/dev/null
  clusterd install server --pod-network wireguard --node-name first --node-ip 198.51.100.1 >install.out
  grep -q '8472/udp (WireGuard)' install.out || fail "install did not report the closed port"
  printed_commands '^ufw ' install.out | bash -e >/dev/null
  clusterd token create >join.txt
  touch agent.yaml
  systemd-run --quiet --unit agent nsenter --net=/run/netns/outside clusterd agent --node-name second \
    --join https://198.51.100.1:6443 --token-file /root/join.txt --data-dir /var/lib/second --config /root/agent.yaml
  eventually "the agent is ready" ctl wait node/second --for=condition=Ready
}

scenario() {
  start_nodes
  on_agent nft -f - <<'RULES'
table ip wire {
  counter clear {}
  chain input { type filter hook prerouting priority -400; iifname eth0 ip daddr 10.42.0.0/16 counter name clear; }
  chain output { type filter hook postrouting priority 400; oifname eth0 ip daddr 10.42.0.0/16 counter name clear; }
}
RULES
  create_pod web 'mkdir /www; head -c 200000 /dev/zero >/www/index.html; httpd -f -h /www' 'nodeName: second'
  create_pod client "$IDLE" 'nodeName: first'
  ctl apply -f - >/dev/null <<<'{apiVersion: v1, kind: Service, metadata: {name: web},
    spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}}'
  wait_for_pod web
  wait_for_pod client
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
  expect "packets in clear text" "$(on_agent nft list counter ip wire clear | awk '/packets/ {print $2}')" 0

  clusterd check >check.out
  grep -q 'link clusterd-wg' check.out || fail "check does not list the link"
  systemctl stop agent
  clusterd uninstall --yes >/dev/null
  expect "links after uninstall" "$(ip -brief link | grep -c clusterd || true)" 0
}
