# A pod that fills the disk is evicted, its files are removed, and the API keeps answering.
# shellcheck shell=bash

free_mebibytes() { df --block-size=1M --output=avail / | tail -1; }
is_reclaimed() { [ "$(free_mebibytes)" -gt 600 ]; }

scenario() {
  install_server
  start_bystander
  fallocate --length "$(($(free_mebibytes) - 700))M" /ballast
  # shellcheck disable=SC2016 # the pod's shell expands it
  create_pod fill-disk 'i=0; while sleep 1; do dd if=/dev/zero of=/scratch/$((i += 1)) bs=1M count=10 2>/dev/null; done' \
    'restartPolicy: Never, volumes: [{name: scratch, emptyDir: {}}]' 'volumeMounts: [{name: scratch, mountPath: /scratch}]'
  expect_eviction fill-disk ephemeral-storage
  eventually "its files are removed" is_reclaimed
  expect "the user's image is kept" "$(docker images --format '{{.Tag}}' busybox)" local
  rm /ballast
}
