# Runs one scenario of scripts/shim-test, as the first process of new namespaces: scenarios.sh GROUPING NAME
# shellcheck shell=bash
set -euo pipefail
# shellcheck source=tests/suites/shim-test/host.sh
. "$(dirname "$0")/host.sh"
GROUPING=$1

# Stands for a database. It holds a FIFO open, so a second copy can open that for writing, and records it.
# shellcheck disable=SC2016 # the container's shell expands it
DATABASE='trap exit TERM; exec 2>/dev/null; cd /data; mkfifo $HOSTNAME;
  timeout 1 tee $HOSTNAME && touch $HOSTNAME.twice; exec 3<>$HOSTNAME; echo started; sleep 99999 & wait'

# manifest NAME SCRIPT [RESTART POLICY]. The annotation is a tenant's choice of a group, which has no effect.
manifest() {
  cat <<MANIFEST
---
{apiVersion: v1, kind: Pod, metadata: {name: $1, annotations: {io.containerd.runc.v2.group: mine}},
  spec: {restartPolicy: ${3:-Always}, volumes: [{name: data, hostPath: {path: $HOME/data}}],
  containers: [{name: main, image: "busybox:local", command: [sh, -c, '$2'],
  resources: {requests: {memory: 1Mi}, limits: {memory: 32Mi}}, volumeMounts: [{name: data, mountPath: /data}]}]}}
MANIFEST
}

count_shims() { pgrep --count --full 'containerd-shim-runc-v2 -namespace'; }
count_databases() { pgrep --count --full '^sleep 99999$'; }
running_containers() { docker ps --quiet --no-trunc | sort; }
# status POD FIELD: a field of the status of its container.
status() { ctl get pod "$1" -o "jsonpath={.status.containerStatuses[0].$2}"; }
pid_of() { docker inspect --format '{{.State.Pid}}' "$(status "$1" containerID | cut -d / -f 3)"; }
shim_of() { awk '/^PPid/ { print $2 }' "/proc/$(pid_of "$1")/status"; }

expected_shims() {
  case $GROUPING in
    pool) echo $((PODS < 4 ? PODS : 4)) ;;
    pod) echo "$PODS" ;;
    node) echo 1 ;;
  esac
}

# count_neighbours POD: the number of databases in its shim.
count_neighbours() { pgrep --count --parent "$(shim_of "$1")" --full 'trap exit TERM'; }

count_restarted() {
  ctl get pods -o 'jsonpath={range .items[*].status.containerStatuses[0]}{.ready} {.restartCount}{"\n"}{end}' |
    grep -c '^true [1-9]'
}

# add_databases NAME...
add_databases() {
  local name
  for name in "$@"; do manifest "$name" "$DATABASE"; done | ctl apply -f - >/dev/null
  await ctl wait pod "$@" --for=condition=Ready
}

# The first pod starts alone, so that it is the one that starts the node's shim.
start_databases() {
  local others
  mapfile -t others < <(seq -f db%g 2 "$PODS")
  add_databases db1
  add_databases "${others[@]}"
  await prints "$PODS" count_databases
}

# expect_recovery NUMBER: that many pods were restarted, and no database ever ran twice.
expect_recovery() {
  local name
  eventually "$1 of $PODS pods are restarted and ready" "$1" count_restarted
  for name in $(seq -f db%g "$PODS"); do await prints started ctl logs "$name"; done
  expect "no database ran twice" "$(find data -name '*.twice')" ''
  eventually "each database has one process" "$PODS" count_databases
  eventually "no shim is left over" "$(expected_shims)" count_shims
}

expect_nothing_left() {
  await ctl delete pods --all
  eventually "no shim outlives the pods" 0 count_shims
  expect "no process outlives the pods" "$(grep -ls kubepods /proc/[0-9]*/cgroup)" ''
}

# expect_working POD: exec and logs work, and its container is restarted on the same shim.
expect_working() {
  local shim
  shim=$(shim_of "$1")
  eventually "exec works" yes ctl exec "$1" -- echo yes
  kill -KILL "$(pid_of "$1")"
  eventually "an exit is reported" 137 status "$1" lastState.terminated.exitCode
  await prints true status "$1" ready
  eventually "logs work" started ctl logs "$1"
  expect "the new container has the same shim" "$(shim_of "$1")" "$shim"
}

scenario_sharing() {
  local shim containerd=/proc/${PID_OF[containerd]}
  start_clusterd "$BIN" "$GROUPING"
  start_databases
  expect "the number of shims" "$(count_shims)" "$(expected_shims)"
  shim=/proc/$(shim_of db2)
  expect "the shim is in no pod's cgroup" "$(<"$shim/cgroup")" "$(<"$containerd/cgroup")"
  expect "its OOM score is containerd's plus one" "$(<"$shim/oom_score_adj")" $(($(<"$containerd/oom_score_adj") + 1))

  # The node's shim loses its working directory and its log pipe with this pod.
  await ctl delete pod db1
  expect_working db2
  manifest oom 'sleep 2; dd if=/dev/zero of=/dev/null bs=100M count=1; sleep 2; false' Never | ctl apply -f - >/dev/null
  eventually "an OOM kill is reported" OOMKilled status oom state.terminated.reason
  expect "the other pods were not restarted" "$(count_restarted)" 1

  # The other scenarios rely on this.
  manifest copy "HOSTNAME=db2; $DATABASE" | ctl apply -f - >/dev/null
  eventually "a second copy of a database is noticed" data/db2.twice find data -name '*.twice'
}

scenario_crash() {
  local victims
  start_clusterd "$BIN" "$GROUPING"
  start_databases
  victims=$(count_neighbours db1)
  kill -KILL "$(shim_of db1)"
  expect_recovery "$victims"
  echo "containerd left $(grep -c 'had lost its shim' clusterd.log) containers running"
}

# containerd gives up on the containers of a dead shim, as it does on a busy host.
scenario_survivors() {
  local pid
  stop containerd
  start_containerd 1ms
  scenario_crash
  grep -q 'had lost its shim' clusterd.log || fail "no container survived its shim"

  manifest once 'exec sleep 999' Never | ctl apply -f - >/dev/null
  await prints true status once ready
  pid=$(pid_of once)
  kill -KILL "$(shim_of once)"
  eventually "a pod that is not restarted fails" Failed ctl get pod once -o 'jsonpath={.status.phase}'
  expect "its process has ended" "$(cat "/proc/$pid/comm" 2>/dev/null)" ''
}

scenario_restarts() {
  local containers signal
  start_clusterd "$BIN" "$GROUPING"
  start_databases
  await ctl delete pod db1
  add_databases db1
  containers=$(running_containers)

  for signal in TERM KILL; do
    stop dockerd $signal
    stop containerd $signal
    start_containerd 5s
    start_dockerd --live-restore
    await ctl exec db2 -- true
    expect "with live-restore, containers outlast SIG$signal to both daemons" "$(running_containers)" "$containers"
  done
  expect_working db2

  # Without live-restore, Docker stops the containers that it finds at its start, and again at its exit.
  stop dockerd KILL
  start_dockerd
  expect_recovery "$PODS"
  stop dockerd
  eventually "without live-restore, shims end with Docker" 0 count_shims
  start_dockerd
  await prints "$PODS" count_databases
  expect_recovery "$PODS"
}

# run_job NAME PARALLELISM: $CHURN short pods, of which none may fail.
run_job() {
  ctl apply -f - >/dev/null <<MANIFEST
{apiVersion: batch/v1, kind: Job, metadata: {name: $1}, spec: {completions: $CHURN, parallelism: $2, backoffLimit: 0,
  template: {spec: {restartPolicy: Never, containers: [{name: main, image: "busybox:local", command: ["true"]}]}}}}
MANIFEST
  TIMEOUT=$((TIMEOUT + 3 * CHURN)) eventually "$CHURN pods succeed, $2 at a time" "$CHURN" \
    ctl get job "$1" -o 'jsonpath={.status.succeeded}'
  expect "no sandbox failed" "$(ctl get events --field-selector reason=FailedCreatePodSandBox -o name)" ''
}

count_descriptors() { find "/proc/$1/fd" -mindepth 1 | wc -l; }
has_descriptors_at_most() { [ "$(count_descriptors "$1")" -le "$2" ]; }

scenario_churn() {
  local shim descriptors
  start_clusterd "$BIN" "$GROUPING"
  # With no other pod, the node's shim exits again and again while the next pod starts.
  run_job alone 2

  add_databases db1
  shim=$(shim_of db1)
  descriptors=$(count_descriptors "$shim")
  grep RssAnon "/proc/$shim/status"
  run_job beside 6
  grep RssAnon "/proc/$shim/status"
  await has_descriptors_at_most "$shim" "$descriptors"
  passed "the shim keeps no file open for them"
  expect "the long-running pod was not restarted" "$(status db1 restartCount)" 0
}

scenario_regrouping() {
  local containers
  start_clusterd "$BIN" "$GROUPING"
  start_databases
  containers=$(running_containers)

  stop clusterd
  start_clusterd "$BIN" "$(if [ "$GROUPING" = pod ]; then echo pool; else echo pod; fi)"
  add_databases new1
  expect "a change of the flag replaces no container" "$(running_containers | grep -Fx "$containers")" "$containers"
  expect_working db1
}

# shellcheck source=tests/suites/shim-test/pool.sh
. "$(dirname "$0")/pool.sh"

declare -F "scenario_$2" >/dev/null || fail "no scenario $2; see scripts/shim-test --help"
boot
trap '[ $? = 0 ] || print_diagnostics' EXIT
"scenario_$2"
expect_nothing_left
