# A privileged pod uses devices and mounts, and pods mount the root and Docker directories.
# shellcheck shell=bash

scenario() {
  install_server
  mkdir -p /srv/shared/inner
  create_pod privileged "mount -t tmpfs from-pod /shared/inner && touch /shared/inner/file; $IDLE" \
    'hostPID: true, volumes: [{name: shared, hostPath: {path: /srv/shared}}, {name: root, hostPath: {path: /}},
      {name: logs, hostPath: {path: /var/lib/docker/containers}}]' \
    'securityContext: {privileged: true}, volumeMounts: [{name: root, mountPath: /host},
      {name: logs, mountPath: /logs}, {name: shared, mountPath: /shared, mountPropagation: Bidirectional}]'
  create_pod unprivileged "$IDLE"
  wait_for_pod privileged
  wait_for_pod unprivileged
  eventually "its mount propagates to the host" test -f /srv/shared/inner/file
  expect "it sees the host" "$(ctl exec privileged -- sh -c 'cat /host/etc/hostname /proc/1/comm; ls /dev/vda' | xargs)" \
    'vm systemd /dev/vda'
  expect "another pod does not" \
    "$(ctl exec unprivileged -- sh -c 'test -e /dev/vda || mount -t tmpfs none /tmp 2>/dev/null || echo denied')" denied
  umount /srv/shared/inner
  ctl delete pod privileged unprivileged >/dev/null
}
