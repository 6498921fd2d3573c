# The package takes over from the previous release, and is upgraded and removed, with no pod restart.
# shellcheck shell=bash

scenario() {
  local containers pid
  install /opt/vm-test/previous-release /usr/local/bin/clusterd
  printf '%s\n' '[Service]' Type=notify 'ExecStart=/usr/local/bin/clusterd server' >/etc/systemd/system/clusterd.service
  systemctl start clusterd
  echo '{apiVersion: v1, kind: Secret, metadata: {name: kept}, stringData: {key: value}}' | ctl apply -f - >/dev/null
  create_pod reader "$IDLE" 'volumes: [{name: secret, secret: {secretName: kept}}]' \
    'volumeMounts: [{name: secret, mountPath: /secret}]'
  deploy_sample
  wait_for_pod reader
  containers=$(running_containers)

  dpkg -i "$PACKAGE" >/dev/null
  rm /usr/local/bin/clusterd && hash -r
  if clusterd install server 2>refused.out; then fail "the user's own unit was replaced"; fi
  grep 'not written by' refused.out
  rm /etc/systemd/system/clusterd.service
  clusterd install server >/dev/null
  expect "the service runs the package" "$(readlink "/proc/$(service_pid)/exe")" /usr/bin/clusterd
  eventually "the sample answers" pod_reaches_sample_by_name
  expect "the pod still reads its Secret" "$(ctl exec reader -- cat /secret/key)" value

  pid=$(service_pid)
  dpkg -i "$PACKAGE" >/dev/null
  [ "$(service_pid)" != "$pid" ] || fail "upgrading the package did not replace the process"
  eventually "the sample answers after a package upgrade" pod_reaches_sample_by_name
  dpkg --remove clusterd >/dev/null
  expect "removing the package stops the service" "$(systemctl is-active clusterd)" inactive
  expect "no container was replaced" "$(running_containers)" "$containers"
  eventually "the sample answers without clusterd" sample_answers
}
