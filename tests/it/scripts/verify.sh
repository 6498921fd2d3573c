# The cases of tests/it/scripts/mod.rs for scripts/verify, with stand-ins for the suites and the executable.
# shellcheck shell=bash
set -euo pipefail

# A copy of the scripts, in a repository whose source the cases can change.
set_up() {
  mkdir -p bin docs/{start,guides} embedded src tests
  touch Cargo.toml build.rs docs/crds.yaml
  cp -a "$SCRIPTS" scripts
  cp -a "$SCRIPTS"/../tests/{harness,suites} tests/

  printf '#!/bin/sh\necho 0\n' | install /dev/stdin bin/id
  printf '#!/bin/sh\necho clusterd 1\n' | install /dev/stdin bin/clusterd
  export PATH=$PWD/bin:$PATH CLUSTERD_BIN=bin/clusterd XDG_CACHE_HOME=$PWD/cache DEV_CLUSTER_DIR=$PWD/clusters
  unset VERIFY_WAIVE

  cat >tests/suites/table.txt <<'TABLE'
good     1m    echo >>runs
bad      1m    echo 'error: a write was lost'; echo cleaning up; exit 124
lacking  1m    need_path NO_SUCH_TREE 'a tree'
partial  1m    echo 'skipped one: no helm' >>"$CLUSTERD_TEST_SKIPS"
reduced  1m    echo 'the reference is old' >>"$VERIFY_FALLBACK"
empty    1m    prepare_build() { :; }; cargo() { echo 'test result: ok. 0 passed'; }; cargo_test --lib
slow     0.5s  mkdir -p "$DEV_CLUSTER_DIR/stand-in"; sleep 60
waiting  1m    [ ! -e started ] || exit 0; \
               note() { touch cleaned; }; at_exit note; mkdir -p "$DEV_CLUSTER_DIR/stand-in"; touch started; sleep 60
rebuild  1m    echo 'exit 1' >>bin/clusterd; "$CLUSTERD_BIN"
TABLE
}

# exits_with STATUS COMMAND...
exits_with() {
  local status=0
  "${@:2}" || status=$?
  [ $status = "$1" ]
}

verify() { scripts/verify "$@" >table; }
# row SUITE RESULT REASON
row() { grep -E "^$1 +$2 +[0-9:]{8}  $3" table; }
await_file() { timeout 60 sh -c "until [ -e $1 ]; do sleep 0.1; done"; }

reports_each_outcome() {
  set_up
  exits_with 1 verify bad lacking partial empty slow good
  row bad failed 'status 124: error: a write was lost'
  row lacking 'not run' 'set NO_SUCH_TREE to a tree'
  row partial 'not run' 'in part: skipped one: no helm'
  row empty failed '.*no test ran'
  row slow failed 'exceeded its limit'
  row good passed '$'
  [ ! -e clusters-verify ]

  exits_with 3 verify good lacking
  exits_with 3 verify partial
  CLUSTERD_BIN=missing exits_with 3 verify good
  exits_with 1 verify misspelt
  exits_with 2 scripts/soak never

  VERIFY_WAIVE=bad verify good bad
  row bad 'not run' waived
}

repeats_only_after_a_change() {
  set_up
  verify good
  verify good
  row good passed 'in an earlier run'
  [ "$(wc -l <runs)" = 1 ]

  verify --fresh good
  touch src/new.rs
  verify good rebuild
  verify good
  [ "$(wc -l <runs)" = 4 ]

  verify reduced
  verify reduced
  row reduced passed 'the reference is old'
}

resumes_after_a_signal() {
  local signal
  set_up

  for signal in INT TERM KILL; do
    rm -f runs started cleaned
    env --default-signal scripts/verify --fresh good waiting bad >table &
    await_file started
    exits_with 1 scripts/verify good
    kill -$signal $!

    if [ $signal = KILL ]; then
      exits_with 137 wait $!
    else
      exits_with 3 wait $!
      row waiting 'not run' interrupted
      row bad 'not run' 'the run ended before it'
      [ ! -e clusters-verify ]
    fi
    await_file cleaned

    verify good
    [ ! -e clusters-verify ]
    verify good waiting
    [ "$(wc -l <runs)" = 1 ]
  done
}

selects_the_gate() {
  # The real gate names only suites of the real table.
  "$SCRIPTS/verify" --gate --list

  set_up
  printf '%s\n' '# A comment.' '' 'good  It matters.' 'lacking  So does this.' >tests/suites/gate.txt
  [ "$(scripts/verify --gate --list | xargs)" = 'good lacking' ]
  [ "$(scripts/verify --list=json --gate)" = '["good","lacking"]' ]
  [ "$(scripts/verify --list | wc -l)" = 9 ]

  exits_with 3 verify --gate
  row good passed ''
  exits_with 1 row bad '.*' ''
  VERIFY_WAIVE=lacking verify --gate

  echo misspelt >tests/suites/gate.txt
  exits_with 1 scripts/verify --gate --list
  : >tests/suites/gate.txt
  exits_with 1 scripts/verify --gate --list
}

allows_only_missing_prerequisites() {
  set_up
  verify --allow-missing good lacking partial
  row lacking 'not run' 'set NO_SUCH_TREE to a tree'
  row partial 'not run' 'in part'

  exits_with 1 verify --allow-missing lacking bad
  echo damaged >damaged.deb
  exits_with 3 verify --allow-missing --package damaged.deb good
}

# Like the real one, this ginkgo skips by the names, reports skipped specs too, and fails if a node of any type fails.
# The file `nodes` has a type, a result and a name on each line.
set_up_e2e() {
  set_up
  install /dev/null bin/e2e.test
  printf '#!/bin/sh\ncase $* in *nodes*) printf "%%s\\n" "a NoSchedule" "b " "c ";; esac\n' | install /dev/stdin bin/kubectl
  install /dev/stdin bin/ginkgo <<'GINKGO'
#!/bin/bash
[[ $* = *' --num-nodes=2 '* ]] || exit 2
skip='^$' status=0
for argument; do
  case $argument in
    --skip=*) skip+="|${argument#*=}" ;;
    --junit-report=*) report=$E2E_REPORTS/${argument#*=} ;;
  esac
done

while read -r type result name; do
  [[ $type != It || ! $name =~ $skip ]] || result=skipped
  [ "$result" != failed ] || status=1
  echo "<testcase name=\"[$type] ${name//&/\&amp;}\" classname=\"Kubernetes e2e suite\" status=\"$result\" time=\"0\">"
done <nodes >"$report"
exit $status
GINKGO

  # scripts/e2e finds the stand-ins through PATH, and no cluster is contacted.
  touch kubeconfig
  export KUBECONFIG=kubeconfig E2E_REPORTS=$PWD/reports
  unset E2E_LACKS
  printf '%s\n' '# A reason.' 'always  cpu & mem' 'swap  needs swap' >tests/suites/e2e/cannot-pass.txt
}

# e2e_exits_with STATUS NODE...
e2e_exits_with() {
  printf '%s\n' "${@:2}" >nodes
  exits_with "$1" scripts/e2e other
}

leaves_out_only_the_listed_specs() {
  local good='It passed [sig-node] Pods start' listed='It failed [sig-node] Pods resize cpu & mem [Slow]'
  set_up_e2e

  e2e_exits_with 0 "$good" "$listed"
  e2e_exits_with 1 "$good" "$listed" 'It failed [sig-node] Pods resize cpu'
  e2e_exits_with 1 "$good" "$listed" 'SynchronizedBeforeSuite failed'
  e2e_exits_with 1 "$good" "$listed" 'ReportAfterSuite failed Invariant Metrics'

  e2e_exits_with 1 "$good" "$listed" 'It failed [sig-node] A pod needs swap'
  E2E_LACKS='gpu swap' e2e_exits_with 0 "$good" "$listed" 'It failed [sig-node] A pod needs swap'

  # No spec has passed; a pattern matches nothing.
  e2e_exits_with 1 "$listed"
  e2e_exits_with 1 "$good"
}
