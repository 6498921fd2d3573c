# The cases of tests/it/scripts/mod.rs for the decisions about upstream's defaults, in a small repository.
# shellcheck shell=bash
set -euo pipefail

decide() {
  mkdir -p tests/upstream-defaults
  printf '%s\n' "$@" >tests/upstream-defaults/kubelet.txt
}

check() { python3 -B "$SCRIPTS/lib/schema/defaults.py" . 2>problems; }

# is_refused MESSAGE LINE...
is_refused() {
  decide "${@:2}"
  if check; then return 1; fi
  grep -F "$1" problems
}

refuses_a_line_without_evidence() {
  printf '%s\n' '#[test]' 'fn runs() {}' '#[test]' '#[ignore]' 'fn never_runs() {}' 'fn helper() {}' >tests.rs

  decide 'gate A | as upstream | tests.rs::runs' 'flag --b=1 | does not apply | There is no B.'
  check

  is_refused 'has no test' 'gate A | as upstream | tests.rs::helper'
  is_refused 'is ignored' 'gate A | as upstream | tests.rs::runs, tests.rs::never_runs'
  is_refused 'there is no file' 'gate A | as upstream | gone.rs::runs'
  is_refused 'name the section' 'gate A | differs | Docker cannot do it.'
  is_refused 'give the reason' 'gate A | does not apply'
  is_refused 'the second part' 'gate A | undecided'
  is_refused 'already has a line' 'gate A | as upstream | tests.rs::runs' 'gate A | does not apply | No.'
}

# gate NAME DEFAULT:RELEASE...: prints an entry of upstream's list.
gate() {
  local stage
  printf '\n- name: %s\n  versionedSpecs:' "$1"
  for stage in "${@:2}"; do
    printf '\n  - default: %s\n    preRelease: Beta\n    version: "%s"' "${stage%:*}" "${stage#*:}"
  done
}

lists_the_new_gates_without_a_line() {
  {
    gate Decided true:1.35
    gate New false:1.30 true:1.37
    gate Off false:1.37
    gate Old true:1.9 true:1.37
    gate OnAgain true:1.20 false:1.21 true:1.37
    gate TurnedOff true:1.33 false:1.37
  } >gates.yaml
  decide 'gate Decided | does not apply | No.'

  local program='import defaults as d; print(*d.undecided_gates(d.Path("gates.yaml"), d.Path()))'
  [ "$(PYTHONPATH=$SCRIPTS/lib/schema python3 -B -c "$program")" = 'New OnAgain' ]
}
