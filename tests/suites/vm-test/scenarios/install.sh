# With ufw on, the package installs, and the printed commands make the sample answer.
# shellcheck shell=bash

scenario() {
  ufw --force enable >/dev/null
  dpkg -i "$PACKAGE" | tee package.out
  eval "$(sed -n 's/^To start a cluster, run: //p' package.out)" | tee install.out
  printed_commands '^ufw ' install.out | bash -e
  printed_commands '^(export|clusterd (sample|ctl)|curl) ' install.out | bash -e | tee sample.out
  grep -q 'sample-' sample.out
  passed "the sample answers"
  clusterd check
  expect_open_network
  ctl wait pod/client --for=delete --timeout="${TIMEOUT}s" >/dev/null

  local containers configuration
  containers=$(running_containers) configuration=$(cksum /etc/clusterd/config*)
  clusterd install server >again.out
  expect "a second installation prints no firewall command" "$(grep -c ufw again.out)" 0
  expect "it leaves the configuration alone" "$(cksum /etc/clusterd/config*)" "$configuration"
  kill -KILL "$(service_pid)"
  eventually "the service restarts after SIGKILL" ctl get --raw /readyz
  expect "pods keep running" "$(running_containers)" "$containers"
  expect "the limit of open files" "$(awk '/open files/ { print ($4 >= 524288) }' "/proc/$(service_pid)/limits")" 1
  expect "the OOM score" "$(cat "/proc/$(service_pid)/oom_score_adj")" -999
  expect "the service shares the host's mounts" "$(readlink "/proc/$(service_pid)/ns/mnt")" "$(readlink /proc/1/ns/mnt)"
  expect "systemd has no complaint" "$(systemd-analyze verify --man=no clusterd.service 2>&1 | grep clusterd)" ''

  clusterd support-bundle --output bundle.tar.gz
  tar -xzOf bundle.tar.gz --wildcards '*/logs/clusterd.log' >bundle.log
  grep -q 'server is ready' bundle.log
  passed "the support bundle has the journal"
  ctl delete deployment/sample service/sample >/dev/null
}
