# Helpers for the scenarios, which run as root in the virtual machine. Sourced, never run.
# shellcheck shell=bash
set -eEuo pipefail
trap '[ $BASH_SUBSHELL != 0 ] || echo "FAILED at ${BASH_SOURCE[0]:-}:$LINENO: $BASH_COMMAND" >&2' ERR
cd /root

PACKAGE=/opt/vm-test/clusterd.deb
# Emulation is about twenty times slower than a real machine.
TIMEOUT=300

ctl() { clusterd ctl "$@"; }
fail() { echo "FAILED: $*" >&2; exit 1; }
passed() { echo "ok ($SECONDS s): $*"; }

# expect WHAT ACTUAL EXPECTED
expect() {
  [ "$2" = "$3" ] || fail "$1: got '$2', expected '$3'"
  passed "$1"
}

# eventually WHAT COMMAND...: repeats the command until it succeeds.
eventually() {
  local deadline=$((SECONDS + TIMEOUT))
  until "${@:2}" >/run/last-attempt 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "$1: $(tail -5 /run/last-attempt)"
    sleep 3
  done
  passed "$1"
}

# pod_field POD JSONPATH
pod_field() { ctl get pod "$1" -o "jsonpath={$2}"; }
has_pod_field() { [ "$(pod_field "$1" "$2")" = "$3" ]; }
running_containers() { docker ps --quiet --no-trunc | sort; }
service_pid() { systemctl show --property=MainPID --value clusterd; }

install_server() {
  [ -x /usr/bin/clusterd ] || dpkg -i "$PACKAGE" >/dev/null
  if ! systemctl --quiet is-active clusterd; then
    clusterd install server >/root/install.out
    passed "clusterd install server"
  fi
}

# printed_commands PATTERN FILE: the indented commands in the output of clusterd that match.
printed_commands() { sed -n 's/^    *//p' "$2" | grep -E "$1"; }

# create_pod NAME SCRIPT [POD FIELDS] [CONTAINER FIELDS]: a busybox pod. Fields are YAML in flow style.
create_pod() {
  ctl apply -f - >/dev/null <<MANIFEST
apiVersion: v1
kind: Pod
metadata: {name: $1, labels: {app: $1}}
spec: {${3:+$3,} containers: [{name: main, image: "busybox:local", ${4:+$4,} command: [sh, -c, '${2//\'/\'\'}']}]}
MANIFEST
}

wait_for_pod() { ctl wait "pod/$1" --for=condition=Ready --timeout="${TIMEOUT}s" >/dev/null; }

# shellcheck disable=SC2034 # the scenarios use it
IDLE='trap exit TERM; sleep 100000 & wait'

# One replica without the probe, which times out under emulation.
deploy_sample() {
  ctl get service sample >/dev/null 2>&1 && return
  ctl run sample --image=clusterd/sample:v1 --labels=app=sample >/dev/null
  ctl apply -f - >/dev/null <<'MANIFEST'
{apiVersion: v1, kind: Service, metadata: {name: sample},
  spec: {selector: {app: sample}, clusterIP: 10.43.0.80, ports: [{port: 80, targetPort: 8080}]}}
MANIFEST
  eventually "the sample answers" sample_answers
}

sample_answers() { curl --silent --show-error --fail --max-time 10 http://10.43.0.80/; }
pod_reaches_sample_by_name() { ctl exec sample -- /sample get http://sample.default.svc.cluster.local/; }

# Creates a network namespace at 198.51.100.2 with a web server, which stands for another host.
start_outside_host() {
  [ ! -e /run/netns/outside ] || return 0
  ip netns add outside
  ip link add outside type veth peer name eth0 netns outside
  ip address add 198.51.100.1/24 dev outside && ip link set outside up
  ip -n outside address add 198.51.100.2/24 dev eth0 && ip -n outside link set eth0 up
  mkdir -p /run/outside && echo outside >/run/outside/index.html
  systemd-run --quiet --unit outside ip netns exec outside busybox httpd -f -h /run/outside
}

# Checks the paths that a host firewall cuts: DNS, the API and other hosts from a pod. The API stays closed outside.
expect_open_network() {
  start_outside_host
  create_pod client "$IDLE"
  wait_for_pod client
  eventually "a pod resolves a Service" ctl exec client -- nslookup -type=a kubernetes.default.svc.cluster.local
  eventually "a pod reaches the API" ctl exec client -- nc -w 5 10.43.0.1 443 -e true
  eventually "a pod reaches another host" ctl exec client -- timeout 10 wget -qO- http://198.51.100.2/
  expect "the API's answer to another host" "$(ip netns exec outside curl -sk --max-time 5 https://198.51.100.1:6443/readyz || true)" ''
  ctl delete pod client --wait=false >/dev/null
}

print_diagnostics() {
  trap - ERR && set +e
  ctl get nodes,pods --all-namespaces -o wide
  ctl get events --all-namespaces | tail -15
  journalctl --unit clusterd --no-pager --output=short --lines=30
}

# expect_eviction POD RESOURCE: waits for the eviction, while every request to the API must succeed.
expect_eviction() {
  local deadline=$((SECONDS + 2 * TIMEOUT)) pid phase=''
  pid=$(service_pid)
  until [ "$phase" = Failed ]; do
    [ $SECONDS -lt $deadline ] || fail "$1 was not evicted"
    sleep 5
    phase=$(pod_field "$1" .status.phase)
  done
  expect "the reason" "$(pod_field "$1" .status.reason)" Evicted
  pod_field "$1" .status.message | grep "low on resource: $2"
  ctl create configmap "after-$1" >/dev/null
  expect "the server was not restarted" "$(service_pid)" "$pid"
  expect "the other pod was left alone" "$(pod_field bystander .status.phase)" Running
}

start_bystander() {
  create_pod bystander "$IDLE" '' 'resources: {requests: {memory: 32Mi, ephemeral-storage: 10Mi}}'
  wait_for_pod bystander
}
