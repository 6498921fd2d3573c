# Reloads and a crash under systemd refuse no request to the ingress, and systemd follows the main process.
# shellcheck shell=bash

visit() { curl --silent --show-error --fail --max-time 120 --header 'Host: sample.test' http://127.0.0.1/; }

visit_until_stopped() {
  until [ -e /run/stop-visits ]; do
    visit >/dev/null 2>>/run/failed-visits || true
    sleep 0.5
  done
}

stored_sockets() { systemctl show --property=NFileDescriptorStore --value clusterd; }
is_replaced() { systemctl --quiet is-active clusterd && [ "$(service_pid)" != "$1" ]; }

# expect_new_process WHAT COMMAND...
expect_new_process() {
  local before
  before=$(service_pid)
  "${@:2}" >/dev/null
  is_replaced "$before" || fail "$1 did not replace the process"
  expect "$1" "$(service_pid)" "$(cat /var/lib/clusterd/clusterd.pid)"
}

scenario() {
  local containers stored pid visitor
  install_server
  deploy_sample
  ctl apply -f - >/dev/null <<'MANIFEST'
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: sample}, spec: {rules: [{host: sample.test,
  http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: sample, port: {number: 80}}}}]}}]}}
MANIFEST
  eventually "the ingress answers" visit
  containers=$(running_containers)
  stored=$(stored_sockets)
  [ "$stored" -ge 3 ] || fail "systemd keeps $stored sockets"

  visit_until_stopped &
  visitor=$!
  expect_new_process "systemctl reload" systemctl reload clusterd
  expect_new_process "a package upgrade" dpkg -i "$PACKAGE"
  expect_new_process "clusterd install" clusterd install server --skip-checks

  pid=$(service_pid)
  echo 'no-such-key: 1' >>/etc/clusterd/config.yaml
  if systemctl reload clusterd 2>/dev/null; then fail "a bad configuration was reloaded"; fi
  sed -i '$d' /etc/clusterd/config.yaml
  expect "a bad configuration stops nothing" "$(service_pid)" "$pid"
  expect "no restart so far" "$(systemctl show --property=NRestarts --value clusterd)" 0

  touch /run/stop-visits && wait $visitor
  expect "failed requests" "$(cat /run/failed-visits)" ''

  kill -KILL "$pid"
  while [ -e "/proc/$pid" ]; do sleep 0.1; done
  visit >/dev/null
  passed "a request after a crash waits for the next process"
  eventually "systemd restarts the service" is_replaced "$pid"
  expect "the stored sockets" "$(stored_sockets)" "$stored"

  expect_new_process "a reload after the crash" systemctl reload clusterd
  pid=$(service_pid)
  systemctl stop clusterd
  [ ! -e "/proc/$pid" ] || fail "systemctl stop did not wait for the new process"
  expect "no container was replaced" "$(running_containers)" "$containers"
}
