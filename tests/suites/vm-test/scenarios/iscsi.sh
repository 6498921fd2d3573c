# Pods use iSCSI disks with CHAP and multipath, and a disk by its WWID; a disk that has become blank is not formatted.
# shellcheck shell=bash

IQN=iqn.2026-01.test:disks
INITIATOR=iqn.2026-01.test:pods
PASSWORD='a chap password'
TARGET="targetPortal: 127.0.0.1, iqn: '$IQN', initiatorName: '$INITIATOR', chapAuthSession: true, secretRef: {name: chap}"
MOUNT='volumeMounts: [{name: data, mountPath: /data}]'

target() { tgtadm --lld iscsi "$@"; }

start_target() {
  local lun
  systemctl start tgt
  target --mode target --op new --tid 1 --targetname $IQN
  for lun in 1 2 3; do
    truncate --size 32M /srv/lun$lun
    target --mode logicalunit --op new --tid 1 --lun $lun --backing-store /srv/lun$lun
  done

  target --mode account --op new --user pods --password "$PASSWORD"
  target --mode account --op bind --tid 1 --user pods
  target --mode target --op bind --tid 1 --initiator-name $INITIATOR
}

set_password() {
  ctl apply -f - >/dev/null <<MANIFEST
{apiVersion: v1, kind: Secret, metadata: {name: chap}, type: kubernetes.io/iscsi-chap,
  stringData: {node.session.auth.username: pods, node.session.auth.password: $1}}
MANIFEST
}

# create_claim NAME MODE SOURCE
create_claim() {
  ctl apply -f - >/dev/null <<MANIFEST
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $1}, spec: {capacity: {storage: 32Mi},
  accessModes: [ReadWriteOnce], volumeMode: $2, $3}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1}, spec: {storageClassName: "", volumeName: $1,
  accessModes: [ReadWriteOnce], volumeMode: $2, resources: {requests: {storage: 32Mi}}}}
MANIFEST
}

# use_claim POD CLAIM [CONTAINER FIELDS]
use_claim() {
  create_pod "$1" "$IDLE" "volumes: [{name: data, persistentVolumeClaim: {claimName: $2}}]" "${3:-$MOUNT}"
}

in_pod() { wait_for_pod "$1" && ctl exec "$1" -- sh -c "$2"; }
delete_pods() { ctl delete pod "$@" --timeout="${TIMEOUT}s" >/dev/null; }
has_event() { ctl get events | grep "$1"; }
has_no_attachment() { ctl get volumeattachments -o name >/run/attachments && [ ! -s /run/attachments ]; }
session_count() { find /sys/class/iscsi_session -mindepth 1 | wc -l; }

check_login() {
  set_password wrong
  create_claim files Filesystem "iscsi: {$TARGET, lun: 1}"
  use_claim first files
  eventually "an event reports a wrong password" has_event 'FailedMount.*authorization failure'

  set_password "$PASSWORD"
  in_pod first 'echo kept >/data/file'
  expect "files with the password" "$(grep -rlsF "$PASSWORD" /etc/iscsi /var/lib/iscsi /var/lib/clusterd /var/log)" ''
}

check_shared_session() {
  create_claim raw Block "iscsi: {$TARGET, lun: 2}"
  use_claim raw raw 'volumeDevices: [{name: data, devicePath: /dev/data}]'
  use_claim second files
  in_pod raw 'echo block >/dev/data'
  wait_for_pod second
  expect "sessions for two LUNs" "$(session_count)" 1

  systemctl restart clusterd
  delete_pods first raw
  expect "the raw device" "$(head -c 5 /srv/lun2)" block
  expect "the last pod keeps the disk" "$(in_pod second 'echo too >>/data/file && sync && xargs </data/file')" 'kept too'

  delete_pods second
  expect "sessions without pods" "$(session_count)" 0
  eventually "the attachments are gone" has_no_attachment
}

check_blank_disk() {
  cp /srv/lun1 /srv/saved
  dd if=/dev/zero of=/srv/lun1 bs=1M count=32 conv=notrunc status=none
  use_claim first files
  eventually "a blank disk is reported" has_event VolumeDataMissing

  dd if=/srv/saved of=/srv/lun1 bs=1M conv=notrunc status=none
  expect "the restored data" "$(in_pod first 'xargs </data/file')" 'kept too'
  delete_pods first
}

# No emulator has Fibre Channel, but any SCSI disk has a WWID.
check_wwid() {
  local links
  modprobe scsi_debug dev_size_mb=32
  udevadm settle
  links=(/dev/disk/by-id/scsi-*)
  create_claim wwid Filesystem "fc: {wwids: ['${links[0]##*/scsi-}']}"

  use_claim first wwid
  in_pod first 'echo kept >/data/file'
  delete_pods first

  use_claim second wwid
  expect "a disk by its WWID" "$(in_pod second 'cat /data/file')" kept
  delete_pods second
}

check_multipath() {
  local sessions
  printf '%s\n' 'defaults {' 'find_multipaths no' 'fast_io_fail_tmo 1' '}' >/etc/multipath.conf
  modprobe dm-multipath
  systemctl start multipathd

  create_pod paths "$IDLE" "volumes: [{name: data, iscsi: {$TARGET, lun: 3, portals: ['[::1]:3260']}}]" "$MOUNT"
  expect "a multipath device" "$(in_pod paths 'grep -cE "^/dev/(dm-|mapper/).* /data " /proc/mounts')" 1
  expect "its sessions" "$(session_count)" 2

  sessions=(/sys/class/iscsi_session/session*)
  iscsiadm --mode session --sid "${sessions[0]##*session}" --logout >/dev/null
  in_pod paths 'echo "written on one path" >/data/file'
  delete_pods paths
  expect "a write outlasts a path" "$(debugfs -R 'cat file' /srv/lun3 2>/dev/null)" 'written on one path'
  expect "sessions afterwards" "$(session_count)" 0
}

scenario() {
  start_target
  install_server

  check_login
  check_shared_session
  check_blank_disk
  check_wwid
  check_multipath
}
