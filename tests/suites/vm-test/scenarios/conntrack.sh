# The limit of tracked connections is raised and never lowered, and a table that fills is reported.
# shellcheck shell=bash

SETTINGS=/proc/sys/net/netfilter
FLOATING_ADDRESS=10.0.2.100
RISK=ConntrackTableFilling
ALERT=NodeHighNumberConntrackEntriesUsed

setting() { cat "$SETTINGS/nf_conntrack_$1"; }
has_setting() { [ "$(setting "$1")" = "$2" ]; }
change_setting() { echo "$2" >"$SETTINGS/nf_conntrack_$1"; }

# shows PATTERN COMMAND... and lacks PATTERN COMMAND...: the command's output is left in shown.out.
shows() { "${@:2}" >shown.out && grep "$1" shown.out; }
lacks() { "${@:2}" >shown.out && ! grep "$1" shown.out; }

# The exit code does not tell whether the host was examined, but a risk that it always reports does.
status() {
  ctl status --all >status.out || true
  grep -q NoAlertReceiver status.out && cat status.out
}
events() { ctl get events --field-selector "reason=$1"; }
log() { journalctl --unit clusterd --no-pager --output=cat; }

restart_server() {
  systemctl restart clusterd
  eventually "the sample answers after a restart" sample_answers
}

# Sends one datagram to each of COUNT loopback addresses. Each leaves an entry.
add_udp_entries() {
  perl -MSocket -e '
    socket(my $socket, AF_INET, SOCK_DGRAM, 0) or die $!;
    bind($socket, sockaddr_in(9, INADDR_ANY)) or die $!;
    send($socket, "", 0, sockaddr_in(9, pack("N", 0x7f010000 + $_))) for 1 .. $ARGV[0];' "$1"
}

# Opens COUNT connections on loopback and keeps them. Unlike those of UDP, the kernel never evicts their entries.
hold_connections() {
  # shellcheck disable=SC2016 # Perl's variables
  systemd-run --quiet --unit connections --service-type=forking perl -MSocket -e '
    socket(my $server, AF_INET, SOCK_STREAM, 0) or die $!;
    bind($server, sockaddr_in(0, INADDR_LOOPBACK)) && listen($server, 4096) or die $!;
    my @clients;
    for my $number (1 .. $ARGV[0]) {
      socket($clients[$number], AF_INET, SOCK_STREAM, 0) or die $!;
      connect($clients[$number], getsockname($server)) or die $!;
    }
    fork or sleep;' "$1"
}

# Does what `conntrack --flush` does: it sends a netlink request to delete all entries.
empty_table() {
  perl -e '
    socket(my $netlink, 16, 3, 12) or die $!;
    send($netlink, pack("LSSLLL", 20, 0x102, 1, 0, 0, 0), 0) or die $!;'
}

check_the_limit() {
  # As on a host with 1 GB of memory.
  change_setting max 7680
  change_setting buckets 7680
  install_server
  eventually "the limit is raised" has_setting max 131072
  eventually "the hash size is raised" has_setting buckets 32768
  expect "the timeout of idle connections" "$(setting tcp_timeout_established)" 86400
  expect "the timeout of half-closed connections" "$(setting tcp_timeout_close_wait)" 3600
  deploy_sample
  shows '^ok .*conntrack .* of 131072 entries' clusterd check
  eventually "the first change is no repair" lacks nf_conntrack events HostNetworkRepaired

  # The timeout shows when the node has gone over the settings again.
  change_setting max 300000
  change_setting buckets 65536
  change_setting tcp_timeout_close_wait 60
  echo "load-balancer-pool: $FLOATING_ADDRESS" >>/etc/clusterd/config.yaml
  restart_server
  eventually "the timeout is set again" has_setting tcp_timeout_close_wait 3600
  expect "a higher limit and hash size stay" "$(setting max) $(setting buckets)" '300000 65536'

  change_setting max 5000
  eventually "a lowered limit is restored" has_setting max 131072
  eventually "an event says so" shows net.netfilter.nf_conntrack_max events HostNetworkRepaired
}

check_a_nearly_full_table() {
  eventually "an empty table is no finding" lacks $RISK status
  change_setting udp_timeout 3600
  add_udp_entries 105000
  change_setting udp_timeout 30

  eventually "ctl status reports $(setting count) entries" shows $RISK status
  local command
  command=$(grep -o 'sysctl -w net.netfilter.*' shown.out)
  shows '^warn .*conntrack' clusterd check
  eventually "the alert fires" shows "$ALERT is firing" status
  ctl alerts

  bash -c "$command"
  expect "the finding's command doubles the limit" "$(setting max)" 262144
  eventually "that ends the finding" lacks $RISK status
  change_setting max 131072
  eventually "the finding returns with the old limit" shows $RISK status
  eventually "and so does the alert" shows $ALERT ctl alerts

  empty_table
  eventually "the finding ends when the table empties" lacks $RISK status
  eventually "the alert ends too" lacks $ALERT ctl alerts
}

check_a_full_table() {
  echo 'conntrack-max-per-core: 0' >>/etc/clusterd/config.yaml
  restart_server
  ctl patch service sample -p '{"spec": {"type": "LoadBalancer"}}' >/dev/null
  eventually "the host has the floating address" shows $FLOATING_ADDRESS ip address
  local containers
  containers=$(running_containers)

  # Nothing can connect while the table is full, so these connections are opened before.
  systemd-run --quiet --unit watches sh -c '
    clusterd ctl get nodes --watch >/root/nodes.out &
    clusterd ctl get endpoints sample --watch >/root/endpoints.out &
    ip monitor address >/root/addresses.out'
  eventually "the watches run" sh -c 'grep -q Ready nodes.out && grep -q :8080 endpoints.out'
  hold_connections 600
  change_setting max 500

  # The health check's probe passes for as long as it has an entry. The kernel evicts that entry from a table
  # that is crowded, but not from one this small, so it has to expire.
  change_setting udp_timeout 1

  eventually "the health check names the full table" shows 'connection tracking table is full' log
  sleep 30
  expect "conntrack-max-per-core: 0 leaves the limit alone" "$(setting max)" 500
  expect "new connections are dropped" "$(sample_answers 2>/dev/null || echo dropped)" dropped

  systemctl stop connections
  change_setting udp_timeout 30
  empty_table
  eventually "the sample answers again" sample_answers
  eventually "the health check passes again" lacks ForwardingUnavailable ctl get nodes -o json
  systemctl stop watches
  expect "the node stayed ready" "$(grep -c NotReady nodes.out)" 0
  expect "the Service kept its endpoint" "$(grep -c '<none>' endpoints.out)" 0
  expect "the host kept the floating address" "$(grep -c "Deleted.*$FLOATING_ADDRESS" addresses.out)" 0
  expect "pods kept running" "$(running_containers)" "$containers"
}

check_a_read_only_limit() {
  change_setting max 7680
  mount --bind -o ro "$SETTINGS/nf_conntrack_max" "$SETTINGS/nf_conntrack_max"
  sed -i '/^conntrack-max-per-core:/d' /etc/clusterd/config.yaml
  restart_server

  eventually "an event names the limit" shows nf_conntrack_max events ConntrackSettingFailed
  eventually "load balancers find the node healthy" curl --silent --fail http://10.0.2.15:10256/healthz
  shows '^kubeproxy_sync_proxy_rules_last_timestamp' curl --silent --fail http://127.0.0.1:10249/metrics
  lacks ForwardingUnavailable ctl get nodes -o json

  umount "$SETTINGS/nf_conntrack_max"
  eventually "the limit is raised once it can be written" has_setting max 131072
}

scenario() {
  check_the_limit
  check_a_nearly_full_table
  check_a_full_table
  check_a_read_only_limit

  clusterd uninstall --yes >/dev/null
  expect "uninstall does not lower the limit" "$(setting max)" 131072
}
