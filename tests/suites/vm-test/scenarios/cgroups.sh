# Pods run in the QoS hierarchy of cgroup v2 with their limits, and an OOM kill ends the container.
# shellcheck shell=bash

# Prints the cgroup directory of a pod's container.
container_cgroup() {
  local id
  id=$(pod_field "$1" '.status.containerStatuses[0].containerID')
  echo "/sys/fs/cgroup$(cut -d : -f 3 "/proc/$(docker inspect --format '{{.State.Pid}}' "${id#*//}")/cgroup")"
}

# systemd removes an empty cgroup, sometimes before containerd has read its OOM counter (containerd issue 8893).
# A process that the OOM killer spares keeps the cgroup until the container is deleted.
keep_cgroup() {
  choom --adjust -1000 -- sleep "$TIMEOUT" &>/dev/null &
  echo $! >"$1/cgroup.procs"
}

scenario() {
  local cgroup allocatable pods best_effort
  install_server
  create_pod guaranteed "$IDLE" '' 'resources: {limits: {cpu: 500m, memory: 64Mi}}'
  create_pod best-effort "$IDLE"
  create_pod oom 'mkfifo /tmp/go; cat /tmp/go; sleep 5; dd if=/dev/zero of=/dev/null bs=100M count=1; sleep 5' \
    'restartPolicy: Never' 'resources: {limits: {memory: 32Mi}}'
  wait_for_pod guaranteed
  wait_for_pod best-effort

  pods=$(echo /sys/fs/cgroup/kubepods*.slice)
  best_effort=$(echo "$pods"/*-besteffort.slice)
  cgroup=$(container_cgroup guaranteed)
  expect "the container's limits" "$(cat "$cgroup"/{memory.max,cpu.max,memory.oom.group} | xargs)" '67108864 50000 100000 1'
  expect "the pod's limits" "$(cat "$cgroup"/../{memory.max,cpu.max} | xargs)" '67108864 50000 100000'
  expect "a Guaranteed pod's parent" "$(realpath "$cgroup/../..")" "$pods"
  expect "a BestEffort pod's parent" "$(realpath "$(container_cgroup best-effort)/../..")" "$best_effort"
  expect "the weight of BestEffort pods" "$(cat "$best_effort/cpu.weight")" 1
  allocatable=$(cat "$pods/memory.max")
  [[ $allocatable =~ ^[0-9]+$ ]] || fail "all pods together have no memory limit"

  wait_for_pod oom
  keep_cgroup "$(container_cgroup oom)"
  eventually "the pod is told to fill its memory" ctl exec oom -- sh -c 'test -p /tmp/go && echo >/tmp/go'
  eventually "an OOM kill fails the pod" has_pod_field oom .status.phase Failed
  expect "its reason" "$(pod_field oom '.status.containerStatuses[0].state.terminated.reason')" OOMKilled

  ctl patch pod guaranteed --subresource resize --patch \
    '{"spec":{"containers":[{"name":"main","resources":{"limits":{"memory":"96Mi"},"requests":{"memory":"96Mi"}}}]}}'
  eventually "a resize reaches the cgroup" grep -x 100663296 "$cgroup/memory.max"
  systemctl daemon-reload
  expect "the limits survive a reload of systemd" \
    "$(cat "$cgroup"/{,../}memory.max "$pods/memory.max" | xargs)" "100663296 100663296 $allocatable"
  ctl delete pod guaranteed best-effort oom >/dev/null
  eventually "the pod's cgroup is removed" test ! -e "$(dirname "$cgroup")"
}
