# The lints of scripts/test. Sourced, never run.
# shellcheck shell=bash

check_types() { mypy --strict --cache-dir "$CACHE/mypy-cache" "$@"; }

# What Cargo does not see: Python, the newer shell scripts and the programs that rustc compiles directly.
lint_scripts() {
  local program
  ruff check --no-cache benches scripts tests/{fixtures,harness,suites}
  MYPYPATH=tests check_types benches/*.py scripts/lib/package/*.py
  MYPYPATH=tests check_types scripts/lib/package/training/*.py
  MYPYPATH=tests check_types tests/fixtures/releases/*.py
  check_types scripts/lib/manual/*.py
  check_types scripts/lib/schema/*.py
  MYPYPATH=tests:benches check_types benches/compose/*.py
  check_types benches/node/*.py
  check_types benches/page/*.py
  MYPYPATH=benches check_types tests/harness tests/suites/*/*.py

  shellcheck --external-sources scripts/{audit,build-rocksdb,cargo,image,install.sh,manual,minimum-rust,package} \
    scripts/{release,schema,test,up,verify,dev-cluster} \
    scripts/lib/{build.sh,resources.sh,rustc-wrapper,temporary-swap,{bench,image,test,up}/*,dev-cluster/*.sh} \
    scripts/lib/package/{*.sh,training/run,deb/{postinst,prerm,postrm}} \
    benches/node/boot.sh tests/fixtures/releases/{check,record,hosts.sh} tests/it/scripts/*.sh src/runtime/volumes/san/login.sh
  grep -rlE '^#!.*sh$|^# shellcheck' tests/{harness,suites} | xargs shellcheck --external-sources

  for program in tests/suites/soak/workload.rs embedded/sample/main.rs; do
    rustfmt --check --edition 2024 $program
    clippy-driver --edition 2024 --emit metadata --out-dir "$WORK" -D warnings $program
  done
}

# The lints may run beside the browser test, and `npm ci` would remove its modules.
with_node_modules() { flock --close "$WORK/node_modules.lock" "$@"; }

# Types, lints, unit tests, and whether the committed bundle is that of the source.
check_dashboard() { (cd embedded/dashboard && with_node_modules npm ci --silent && npm run --silent check); }

# Advisories are left to scripts/audit: they need the network, and appear without any change of ours.
check_dependencies() { cargo deny --locked check --hide-inclusion-graph bans licenses sources; }

lint() {
  part "Formatting" cargo fmt --check
  part "Lints of scripts" lint_scripts
  part "Links" python3 -B scripts/lib/manual/links.py
  part "Upstream's defaults" python3 -B scripts/lib/schema/defaults.py
  part "Performance page" scripts/bench page --check
  ! command -v mdbook >/dev/null || part "Manual" scripts/manual "$WORK"
  ! command -v actionlint >/dev/null || part "Workflows" actionlint .github/workflows/*.yml
  ! command -v cargo-deny >/dev/null || part "Licences and sources" check_dependencies
  ! has_recent_node || part "Dashboard source" check_dashboard
  part "Clippy" cargo clippy --locked --all-targets --quiet -- -D warnings
}
