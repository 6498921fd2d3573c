# What the stack suites with one host share. Sourced, never run.
# shellcheck shell=bash source=tests/harness/suite.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../harness/suite.sh"
# shellcheck source=tests/harness/base-image.sh
. "$ROOT/tests/harness/base-image.sh"

need_root
need curl:curl python3:python3
need_executable release

KEEP_CLUSTER=${STACK_TEST_KEEP:-}
CLIENT=$CLUSTERD_BIN
# The Compose files have a dollar sign doubled, so that the container's shell reads the variable.
# shellcheck disable=SC2016,SC2034
SERVE='echo $$VERSION >/tmp/index.html; exec httpd -f -h /tmp -p'

ctl() { on host1 "$CLIENT" ctl "$@"; }
# deploy STACK [FLAG...]: also saves the output for `printed`.
deploy() { ctl stack deploy -c "$WORK/compose.yaml" "$@" 2>&1 | tee "$WORK/output"; }
printed() { grep -qF -- "$1" "$WORK/output" || fail "the output lacks: $1"; }
pods() { ctl get pods -n "$1" -o name; }
# variable STACK NAME: prints a variable of the service `web`.
variable() { ctl exec -n "$1" deployment/web -- sh -c "echo \$$2"; }
expect() { [ "$2" = "$3" ] || fail "$1: expected '$3', got '$2'"; }
# status HOST PATH [CURL_OPTION...]
status() { on host1 curl -s --noproxy '*' -m 10 -o /dev/null -w '%{http_code}' -H "Host: $1" "${@:3}" "http://127.0.0.1$2"; }

# eventually WHAT EXPECTED COMMAND...
eventually() {
  local _
  for _ in $(seq 30); do
    [ "$("${@:3}")" != "$2" ] || return 0
    sleep 1
  done
  expect "$1" "$("${@:3}")" "$2"
}

# write_service VERSION SCRIPT [KEY...]: writes a file with the one service `web`.
write_service() {
  cat >"$WORK/compose.yaml" <<END
services:
  web:
    image: base:1
    command: [sh, -c, '$2']
    environment: {VERSION: "$1", DB_PASSWORD: "\${DB_PASSWORD}"}
    stop_grace_period: 2s
END
  [ $# -le 2 ] || printf '    %s\n' "${@:3}" >>"$WORK/compose.yaml"
}

# start_visitors HOST: requests the site all the time, and writes a line for each answer to $WORK/pages.
start_visitors() {
  rm -f "$WORK/stop"
  at_exit stop_visitors
  on host1 python3 "$ROOT/tests/suites/stack-test/visitors.py" "$1" "$WORK/stop" >>"$WORK/pages" &
  VISITORS=$!
}

stop_visitors() {
  touch "$WORK/stop"
  [ -z "$VISITORS" ] || wait "$VISITORS"
  VISITORS=
}

# start_host NAME: starts a cluster of one host that has the image base:1.
start_host() {
  make_work_directory
  need_base_image
  start_cluster "$1" 1
  on host1 docker import "$BASE" base:1 >/dev/null
  echo DB_PASSWORD=walnut-41 >"$WORK/.env"
}

# choose_parts PART...: each part is a function check_PART of the suite.
choose_parts() {
  local part
  read -r -a PARTS <<<"$*"
  for part in "${PARTS[@]}"; do
    declare -F "check_${part//-/_}" >/dev/null || usage
  done
}

run_parts() {
  local part
  for part in "${PARTS[@]}"; do "check_${part//-/_}"; done
  step "Passed"
}
