# Pods return after a restart of Docker, and a stopped Docker stays stopped while the API answers.
# shellcheck shell=bash

is_node_ready() {
  [ "$(ctl get node vm -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}')" = "$1" ]
}

scenario() {
  local containers
  install_server
  deploy_sample
  systemctl stop docker 2>/dev/null
  eventually "the node is not ready without Docker" is_node_ready False
  sleep 30
  expect "Docker stays stopped" "$(systemctl is-active docker)" inactive
  echo '{"live-restore": true}' >/etc/docker/daemon.json
  systemctl start docker
  eventually "the node is ready again" is_node_ready True
  eventually "the sample answers again" pod_reaches_sample_by_name

  containers=$(running_containers)
  systemctl restart docker
  eventually "the sample answers after a restart with live-restore" pod_reaches_sample_by_name
  expect "no container was replaced" "$(running_containers)" "$containers"
}
