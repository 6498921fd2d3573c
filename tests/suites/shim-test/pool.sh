# The scenarios of scripts/shim-test for the limits of the default pool. Sourced by scenarios.sh.
# shellcheck shell=bash

# deployment NAME REPLICAS [CONTAINER FIELDS] [POD FIELDS]
deployment() {
  ctl apply -f - >/dev/null <<MANIFEST
{apiVersion: apps/v1, kind: Deployment, metadata: {name: $1}, spec: {replicas: $2, selector: {matchLabels: {app: $1}},
  template: {metadata: {labels: {app: $1}}, spec: {${4:+$4,} containers: [{name: main, image: "busybox:local",
  ${3:+$3,} command: [sh, -c, 'trap exit TERM; sleep 9999 & wait']}]}}}}
MANIFEST
}

pods_of() { ctl get pods -l "app=$1" -o 'jsonpath={range .items[*]}{.metadata.name}{"\n"}{end}'; }
await_ready() { await prints "$2" ctl get deployment "$1" -o 'jsonpath={.status.readyReplicas}'; }

# spread NAME...: prints how many pods of these Deployments each shim has, the fewest first.
spread() {
  local name pod
  for name in "$@"; do
    for pod in $(pods_of "$name"); do shim_of "$pod"; done
  done | sort | uniq --count | awk '{ print $1 }' | sort --numeric-sort | xargs
}

# keep_busy: starts and deletes pods until the scenario calls `stop load`.
keep_busy() {
  trap exit TERM
  deployment load 0
  while :; do
    ctl scale deployment/load --replicas=2 && sleep 3
    ctl scale deployment/load --replicas=0 && sleep 2
  done
}

end_load() {
  stop load
  await ctl delete deployments --all
}

scenario_spreading() {
  start_clusterd "$BIN"
  deployment web 6
  await_ready web 6
  expect "six replicas are spread over four shims" "$(spread web)" "1 1 2 2"

  stop clusterd KILL
  start_clusterd "$BIN"
  deployment web 8
  await_ready web 8
  deployment api 4
  await_ready api 4
  expect "a restarted clusterd fills the same shims" "$(spread web), $(spread web api)" "2 2 2 2, 3 3 3 3"

  spawn load keep_busy
  await_ready load 2
  kill -KILL "$(shim_of "$(pods_of web | head -1)")"
  eventually "a shim's death restarts a quarter of the pods" 3 count_restarted_of web api
  await_ready web 8
  expect "two of them are replicas of web" "$(count_restarted_of web)" 2
  end_load
}

count_restarted_of() {
  local names="$*"
  ctl get pods -l "app in (${names// /,})" \
    -o 'jsonpath={range .items[*].status.containerStatuses[0]}{.ready} {.restartCount}{"\n"}{end}' |
    grep -c '^true [1-9]'
}

# count_in_shim POD: the number of containers in its shim, including sandboxes.
count_in_shim() { pgrep --count --parent "$(shim_of "$1")"; }

scenario_isolation() {
  start_clusterd "$BIN"
  deployment web 4
  await_ready web 4

  mkdir remote
  spawn fuse python3 "$(dirname "$0")/empty_fuse.py" "$HOME/remote"
  await mountpoint remote
  deployment remote 1 'volumeMounts: [{name: data, mountPath: /data}]' \
    "volumes: [{name: data, hostPath: {path: $HOME/remote}}]"
  await_ready remote 1
  expect "a pod with a volume on FUSE has its own shim" "$(count_in_shim "$(pods_of remote)")" 2

  await ctl delete deployment remote
  ctl label namespace default clusterd.io/confined=true pod-security.kubernetes.io/enforce=baseline >/dev/null
  deployment tenant 1
  await_ready tenant 1
  expect "so has a pod of a confined namespace" "$(count_in_shim "$(pods_of tenant)")" 2
  expect "the other pods were not restarted" "$(count_restarted)" 0
  await ctl delete deployments --all
}

# Milliseconds by kind of work, without and with a hanging start.
declare -A USUAL SLOWEST

# timed WORK COMMAND...
timed() {
  local began=${EPOCHREALTIME/./} taken
  "${@:2}" >last-timed 2>&1 || fail "$1: $(tail -3 last-timed)"
  taken=$(((${EPOCHREALTIME/./} - began) / 1000))
  SLOWEST[$1]=$((taken > ${SLOWEST[$1]:-0} ? taken : ${SLOWEST[$1]:-0}))
}

start_bystander() {
  manifest bystander 'trap exit TERM; sleep 9999 & wait' | ctl apply -f -
  ctl wait pod/bystander --for=condition=Ready --timeout=60s
}

use_other_pods() {
  local pod
  # An exec takes the same way through Docker and the shim as a probe.
  for pod in "${WEB[@]}"; do timed exec ctl exec "$pod" -- true; done
  timed start start_bystander
  timed stop ctl delete pod bystander
}

expect_short_delays() {
  local work
  for work in exec start stop; do
    [ $((SLOWEST[$work] - USUAL[$work])) -le $((DELAY_MAX * 1000)) ] ||
      fail "$1: another pod's $work took ${SLOWEST[$work]} ms, instead of ${USUAL[$work]}"
    passed "$1: another pod's $work took at most ${SLOWEST[$work]} ms, and ${USUAL[$work]} before"
  done
  SLOWEST=()
}

# runc reads the container's /etc/passwd while it holds the shim's lock, so a FIFO there hangs the start.
scenario_hanging() {
  local work probe='livenessProbe: {exec: {command: ["true"]}, periodSeconds: 2}'
  start_clusterd "$BIN"
  deployment web 4 "$probe"
  await_ready web 4
  mapfile -t WEB < <(pods_of web)

  # Eight starts that work are the measure, because they also slow down a small machine.
  spawn load keep_busy
  deployment working 8
  for _ in 1 2; do use_other_pods; done
  await ctl delete deployment working --cascade=foreground
  for work in exec start stop; do USUAL[$work]=${SLOWEST[$work]}; done
  SLOWEST=()

  mkfifo passwd
  deployment stuck 8 'volumeMounts: [{name: passwd, mountPath: /etc/passwd}]' \
    "volumes: [{name: passwd, hostPath: {path: $HOME/passwd}}]"
  for _ in 1 2 3; do use_other_pods; done
  grep -q 'held up its shim' clusterd.log || fail "no start hung in a shim of the pool"
  expect_short_delays "eight starts hang"

  # Docker answers nothing about those containers, and the new process lists them all.
  stop clusterd KILL
  start_clusterd "$BIN"
  use_other_pods
  expect_short_delays "after a restart of clusterd"
  expect "no probe has restarted a pod" "$(count_restarted_of web)" 0

  # A writer that closes the FIFO gives its readers an empty file.
  spawn writer bash -c 'while :; do : <>passwd; sleep 0.1; done'
  await_ready stuck 8
  expect "the hanging pods start in the end, and count no restart" "$(count_restarted_of stuck)" 0
  stop writer
  end_load
}
