# Services work in IPVS mode behind ufw, and neither a change of mode nor uninstall leaves anything of it.
# shellcheck shell=bash

virtual_services() { grep -cE '^(TCP|UDP)' /proc/net/ip_vs || true; }
has_no_virtual_services() { [ "$(virtual_services)" = 0 ]; }
# 10.43.0.80:80 in hexadecimal
sample_uses_scheduler() { grep "^TCP  0A2B0050:0050 $1 " /proc/net/ip_vs; }

# restart_with LINE...: replaces the proxy's settings in the configuration file.
restart_with() {
  sed -i '/^proxy-mode:/d; /^ipvs-scheduler:/d' /etc/clusterd/config.yaml
  printf '%s\n' "$@" >>/etc/clusterd/config.yaml
  systemctl restart clusterd
}

scenario() {
  ufw --force enable >/dev/null
  install_server
  printed_commands '^ufw ' install.out | bash -e >/dev/null
  deploy_sample
  expect "nftables mode does not load IPVS" "$(grep -c '^ip_vs' /proc/modules)" 0
  local containers
  containers=$(running_containers)

  restart_with 'proxy-mode: ipvs' 'ipvs-scheduler: lc'
  eventually "the sample is a virtual service" sample_uses_scheduler lc
  clusterd check >check.out || true
  printed_commands '^ufw ' check.out | bash -e >/dev/null
  sample_answers
  pod_reaches_sample_by_name
  expect "the host reaches the API" "$(curl -sSk --max-time 20 https://10.43.0.1/readyz)" ok
  expect "the sysctls of IPVS" "$(cat /proc/sys/net/ipv4/vs/{conntrack,expire_nodest_conn,expire_quiescent_template})" $'1\n1\n1'
  expect "pods keep running" "$(running_containers)" "$containers"
  expect_open_network
  clusterd check | tee check.out
  grep -q 'IPVS virtual services' check.out
  { echo 'flush ruleset' && nft list table ip clusterd; } >saved.nft
  unshare --net nft --file saved.nft
  systemctl stop clusterd
  sample_answers
  passed "the sample answers while clusterd is stopped"

  restart_with 'proxy-mode: nftables'
  eventually "nftables mode removes the virtual services" has_no_virtual_services
  expect "and the rules of IPVS mode" "$(nft list table ip clusterd | grep -c ipvs)" 0
  sample_answers

  restart_with 'proxy-mode: ipvs'
  eventually "the default scheduler is rr" sample_uses_scheduler rr
  expect "warnings about Services" "$(journalctl --unit clusterd | grep 'WARN clusterd::net' | grep -v net::firewall || true)" ''
  clusterd uninstall --yes
  expect "virtual services after uninstall" "$(virtual_services)" 0
}
