# With the systemd cgroup driver, shared shims belong to no pod, and a shim's crash leaves no process behind.
# shellcheck shell=bash

container_pid() {
  local id
  id=$(pod_field "$1" '.status.containerStatuses[0].containerID')
  docker inspect --format '{{.State.Pid}}' "${id#*//}"
}
shim_of() { awk '/^PPid/ { print $2 }' "/proc/$(container_pid "$1")/status"; }
count_shims() { cat /proc/[0-9]*/comm 2>/dev/null | grep -c containerd-shim; }
has_shims() { [ "$(count_shims)" = "$1" ]; }

scenario() {
  local shim pid
  install_server
  expect "the cgroup driver" "$(docker info --format '{{.CgroupDriver}}')" systemd
  create_pod alone "$IDLE"
  wait_for_pod alone
  eventually "a pod has one shim" has_shims 1

  echo 'shim-grouping: node' >>/etc/clusterd/config.yaml
  systemctl restart clusterd
  create_pod first "$IDLE"
  wait_for_pod first
  create_pod second "$IDLE"
  wait_for_pod second
  eventually "new pods share a second shim" has_shims 2
  shim=$(shim_of second)
  pid=$(container_pid second)
  expect "its cgroup" "$(cat "/proc/$shim/cgroup")" 0::/system.slice/containerd.service
  expect "its OOM score" "$(cat "/proc/$shim/oom_score_adj")" -998

  ctl delete pod first >/dev/null
  expect "it outlives the slice of its first pod" "$(ctl exec second -- echo yes)" yes

  # With this timeout, containerd gives up on the containers of a dead shim, as it does on a busy host.
  printf '[timeouts]\n"io.containerd.timeout.shim.cleanup" = "1ms"\n' >>/etc/containerd/config.toml
  systemctl restart containerd
  eventually "exec works after a restart of containerd" ctl exec second -- true
  expect "the container has kept running" "$(container_pid second)" "$pid"

  kill -KILL "$shim"
  eventually "the pod is restarted" has_pod_field second '.status.containerStatuses[0].restartCount' 1
  expect "its old process has ended" "$(cat "/proc/$pid/comm" 2>/dev/null)" ''
  journalctl --unit clusterd | grep 'had lost its shim'
  wait_for_pod second
  expect "the pod with its own shim is not" "$(pod_field alone '.status.containerStatuses[0].restartCount')" 0

  ctl delete pod alone second >/dev/null
  eventually "no shim outlives the pods" has_shims 0
}
