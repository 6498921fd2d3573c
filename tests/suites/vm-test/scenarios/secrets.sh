# Secret volumes and service account tokens never reach the node's disk.
# shellcheck shell=bash

scenario() {
  local secret
  install_server
  secret=$(tr -d - </proc/sys/kernel/random/uuid)
  echo "$secret" >/run/secret
  echo "{apiVersion: v1, kind: Secret, metadata: {name: planted}, data: {value: $(base64 /run/secret)}}" |
    ctl apply -f - >/dev/null
  create_pod reader "$IDLE" 'volumes: [{name: secret, secret: {secretName: planted}}]' \
    'volumeMounts: [{name: secret, mountPath: /secret}]'
  wait_for_pod reader
  expect "the pod reads the Secret" "$(ctl exec reader -- cat /secret/value)" "$secret"
  {
    echo "$secret"
    base64 /run/secret
    ctl exec reader -- cat /var/run/secrets/kubernetes.io/serviceaccount/token
  } >/run/needles
  expect "files on the disk that contain it or the token" \
    "$(find /var/lib/{clusterd,docker} /var/log /etc/clusterd -xdev -type f -size -100M -fstype ext4 \
      -exec grep -lFf /run/needles {} +)" ''
  ctl delete pod/reader secret/planted >/dev/null
}
