#!/bin/sh
# Stands in for a release's install.sh on a host without systemd: it saves the flags, starts the server and waits.
set -eu

[ "$1 $2 $3 $4" = '--from release --unsigned server' ]
shift 4

while [ $# != 0 ]; do
  value=$2
  if [ "$1" = --token-file ]; then
    value=/etc/clusterd/join-token
    install -m 600 "$2" $value
  fi
  touch /etc/clusterd/config.yaml
  sed -i "/^${1#--}:/d" /etc/clusterd/config.yaml
  echo "${1#--}: $value" >>/etc/clusterd/config.yaml
  shift 2
done

# Like the installer, it reloads a server that runs.
if [ -e /etc/clusterd/kubeconfig.yaml ] && clusterd ctl get --raw /readyz >/dev/null 2>&1; then
  exec clusterd reload
fi

# As in scripts/dev-cluster: the hosts share this machine's disk and logind.
export CLUSTERD_EVICTION_HARD="${CLUSTERD_EVICTION_HARD-memory.available<100Mi}" CLUSTERD_SHUTDOWN_GRACE_PERIOD=0
log=${CLUSTERD_DATA_DIR%/*}/clusterd.log
setsid env --chdir / "$(command -v clusterd)" server >>"$log" 2>&1 &

until [ -e /etc/clusterd/kubeconfig.yaml ] &&
  clusterd ctl wait "node/$(hostname)" --for condition=Ready >/dev/null 2>&1; do
  kill -0 $! || { tail "$log" && exit 1; }
  sleep 1
done
