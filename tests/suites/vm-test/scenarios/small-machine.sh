# The tutorial, a volume backup and a snapshot work with 512 MB and no swap, without a kill or an eviction.
# shellcheck shell=bash

ROOT=/opt/vm-test/tree WORK=/root/work CACHE=/opt/vm-test

# What pages.sh needs of a suite. This machine is every host.
on() { "${@:2}"; }
step() { echo "==> ($SECONDS s, $(mebibytes MemAvailable) MiB available) $*"; }

mebibytes() { awk -v name="$1:" '$1 == name { print int($2 / 1024) }' /proc/meminfo; }

watch_memory() {
  while sleep 1; do mebibytes MemAvailable; done
}

back_up() {
  step "Backing up"
  ctl volume backup data-database-0 -n visits
  ctl volume ls -n visits | grep Manual
  clusterd snapshot save
  expect "the site after the backup" "$(curl -fsS -H 'Host: visits.example.com' http://127.0.0.1/)" 'Welcome, visitor 3'
}

scenario() {
  local page=docs/start/manifests-tutorial.md pid
  (($(mebibytes MemTotal) <= 512)) || fail "the machine is too large: start it with --memory 512"
  expect "there is no swap" "$(mebibytes SwapTotal)" 0

  # shellcheck source=tests/harness/pages.sh
  . $ROOT/tests/harness/pages.sh
  BASE=/opt/vm-test/base.tar load_images host1

  # Emulation is too slow for a probe's default timeout.
  sed -i -e 's/periodSeconds: 2}/periodSeconds: 2, timeoutSeconds: 60}/' \
    -e 's/^\( *\)periodSeconds: 2$/\1periodSeconds: 20\n\1timeoutSeconds: 60/' \
    -e 's/^## Watch it$/<!-- test: back_up -->/' $ROOT/$page
  grep -q back_up $ROOT/$page

  watch_memory >available 2>/dev/null &
  mkdir -p /etc/clusterd/config.yaml.d /var/backups/volumes
  echo 'volume-backup-repository: /var/backups/volumes' >/etc/clusterd/config.yaml.d/backup.yaml
  install_server
  pid=$(service_pid)
  run_page $page
  kill %watch_memory

  expect "the server was not restarted" "$(service_pid)" "$pid"
  expect "the kernel killed nothing" "$(grep oom_kill /proc/vmstat)" 'oom_kill 0'
  expect "memory was never short" "$(journalctl --unit clusterd | grep -E 'eviction threshold met|low on memory')" ''

  echo "VERSION Docker | $(docker version --format '{{.Server.Version}}')"
  echo "FIGURE Memory that Linux leaves of 512 MiB | MiB | clusterd | $(mebibytes MemTotal)"
  echo "FIGURE Least available during the tutorial and a backup | MiB | clusterd | $(sort -n available | sed -n 1p)"
}
