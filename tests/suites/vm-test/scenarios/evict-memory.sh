# A pod that fills the memory is evicted, and the API keeps answering.
# shellcheck shell=bash

scenario() {
  install_server
  start_bystander
  # Each dd holds its buffer, because nothing reads the pipe. The steps shrink as memory runs out.
  # shellcheck disable=SC2016 # the pod's shell expands it
  create_pod fill-memory 'while sleep 1; do size=$(awk "/MemAvailable/ { print (\$2 > 450000 ? 64 : 6) }" /proc/meminfo);
    { dd if=/dev/zero bs=${size}M count=1 | { head -c 1 >/dev/null; touch /tmp/filled; sleep 100000; }; } &
    until rm /tmp/filled 2>/dev/null; do sleep 0.2; done; done' 'restartPolicy: Never'
  expect_eviction fill-memory memory
}
