# A container gets huge pages up to its limit, also after a reload of systemd, and its pod returns them.
# shellcheck shell=bash

node_offers() { [ "$(ctl get node vm -o 'jsonpath={.status.allocatable.hugepages-2Mi}')" = "$1" ]; }
free_pages() { awk '$1 == "HugePages_Free:" {print $2}' /proc/meminfo; }

# expect_limit WHAT: the container asks for four of the host's eight pages, and must get only its two.
expect_limit() {
  ! ctl exec database -- fallocate -l 8M /pages/file 2>/dev/null || fail "$1: the container got 8 MiB"
  expect "$1" "$(free_pages)" 6
}

scenario() {
  sysctl --quiet vm.nr_hugepages=8
  install_server
  eventually "the node offers its huge pages" node_offers 16Mi

  create_pod database "$IDLE" 'volumes: [{name: pages, emptyDir: {medium: HugePages}}]' \
    'resources: {limits: {hugepages-2Mi: 4Mi, memory: 64Mi}}, volumeMounts: [{name: pages, mountPath: /pages}]'
  wait_for_pod database
  ctl exec database -- fallocate -l 4M /pages/file
  expect_limit "the limit holds"

  systemctl daemon-reload
  expect_limit "the limit survives a reload of systemd"

  ctl delete pod database >/dev/null
  expect "the pages are free again" "$(free_pages)" 8
}
