# Pods share inline and persistent NFS volumes, and the node outlasts an outage of the server.
# shellcheck shell=bash

INLINE='nfs: {server: 127.0.0.1, path: /srv/nfs}'
CLAIM='persistentVolumeClaim: {claimName: shared}'

start_nfs_server() {
  mkdir -p /srv/nfs /etc/nfs.conf.d
  echo '/srv/nfs 127.0.0.1(rw,no_root_squash,no_subtree_check)' >/etc/exports
  # By default, clients wait 90 seconds after each start of the server.
  printf '%s\n' '[nfsd]' grace-time=10 lease-time=10 >/etc/nfs.conf.d/vm-test.conf
  systemctl start nfs-server
}

create_claim() {
  ctl apply -f - >/dev/null <<MANIFEST
{apiVersion: v1, kind: PersistentVolume, metadata: {name: shared}, spec: {capacity: {storage: 1Gi},
  accessModes: [ReadWriteMany], mountOptions: [nfsvers=4.1, noatime], $INLINE}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: shared}, spec: {storageClassName: "",
  accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}}
MANIFEST
}

# create_nfs_pod NAME SOURCE [MOUNT FIELDS]
create_nfs_pod() {
  create_pod "$1" "$IDLE" "volumes: [{name: data, $2}]" "volumeMounts: [{name: data, mountPath: /data${3:+, $3}}]"
}

in_pod() { ctl exec "$1" -- sh -c "$2"; }
has_content() { [ "$(in_pod "$1" "cat $2")" = "$3" ]; }
is_gone() { ctl get pods -o name >/run/pods && ! grep -x "pod/$1" /run/pods; }
has_no_nfs_mount() { ! grep -E ' nfs4? ' /proc/mounts; }
mount_failure() { ctl get events | grep 'FailedMount.*/srv/missing'; }

# expect_sharing WHEN
expect_sharing() {
  in_pod inline "echo $1 >/data/file"
  eventually "pods share data $1" has_content claim /data/file "$1"
}

check_mounts() {
  expect_sharing "at first"
  expect "mountOptions" "$(in_pod claim 'grep -c " /data .*noatime.*vers=4.1" /proc/mounts')" 1

  eventually "a read-only volume can be read" has_content reader /data/file "at first"
  expect "readOnly" "$(in_pod reader 'touch /data/new 2>&1 || true')" 'touch: /data/new: Read-only file system'

  in_pod part 'echo part >/data/file'
  expect "subPath" "$(cat /srv/nfs/a/b/file)" part

  create_nfs_pod wrong 'nfs: {server: 127.0.0.1, path: /srv/missing}'
  eventually "an event names a wrong export" mount_failure
  mount_failure
  ctl delete pod wrong >/dev/null
}

check_outage() {
  systemctl stop nfs-server
  ctl delete pod reader part --wait=false >/dev/null
  create_pod bystander "$IDLE"
  wait_for_pod bystander
  passed "another pod starts while the server is down"

  eventually "the node's statistics answer" timeout 30 clusterd ctl get --raw /api/v1/nodes/vm/proxy/stats/summary
  eventually "a pod is deleted while the server is down" is_gone reader
  eventually "so is one with a subPath" is_gone part

  timeout "$TIMEOUT" systemctl restart clusterd
  ctl delete pod bystander --wait=false >/dev/null
  eventually "clusterd restarts while the server is down" is_gone bystander

  systemctl start nfs-server
  expect_sharing "after the outage"
}

scenario() {
  local containers pod
  start_nfs_server
  install_server
  create_claim
  create_nfs_pod inline "$INLINE"
  create_nfs_pod reader 'nfs: {server: 127.0.0.1, path: /srv/nfs, readOnly: true}'
  create_nfs_pod claim "$CLAIM"
  create_nfs_pod part "$CLAIM" 'subPath: a/b'
  for pod in inline reader claim part; do wait_for_pod $pod; done
  check_mounts

  containers=$(running_containers)
  systemctl restart nfs-server
  expect_sharing "after a restart of the server"
  systemctl restart clusterd
  expect_sharing "after a restart of clusterd"
  expect "no container was replaced" "$(running_containers)" "$containers"

  check_outage

  ctl delete pod inline claim >/dev/null
  eventually "nothing stays mounted" has_no_nfs_mount
  expect "the data is kept" "$(cat /srv/nfs/file /srv/nfs/a/b/file)" $'after the outage\npart'
}
