# Installs the programs that scripts/test uses. Sourced, never run.
# shellcheck shell=bash

# skipped WHAT: records a check that cannot run here, for the summary.
skipped() {
  [ "${CI:-}" != true ] || fail "nothing may be skipped when CI=true: $1"
  echo "skipped $1" >>"$CLUSTERD_TEST_SKIPS"
}

# need_pypi COMMAND PACKAGE: installs a program from PyPI into an environment of its own.
need_pypi() {
  local home=$CACHE/${2%%\[*}
  if [ ! -x "$home/bin/$1" ]; then
    need python3:python3
    python3 -c 'import ensurepip, venv' 2>/dev/null || need no-such-command:python3-venv
    step "Installing $2"
    python3 -m venv --clear "$home"
    "$home/bin/pip" install --quiet "$2"
  fi
  PATH=$PATH:$home/bin
}

has_recent_node() { node -e 'process.exit(parseInt(process.versions.node) < 20 ? 1 : 0)' 2>/dev/null; }

# Debian 12 and Ubuntu 24.04 have Node.js 18, which is too old for the dashboard's tools.
need_node() {
  has_recent_node || need_conda node nodejs || true
  has_recent_node || ! can_be_root || need node:nodejs npm:npm
  has_recent_node
}

# Everything goes into the cache, so that the lints need no root.
need_lint_tools() {
  need_unpacked shellcheck shellcheck
  need_pypi ruff ruff
  need_pypi mypy mypy
  need_conda actionlint actionlint || skipped "the workflows' lint: actionlint needs micromamba"
  need_conda cargo-deny cargo-deny || skipped "the licence check: cargo-deny needs micromamba"
  need_conda mdbook mdbook || skipped "the manual's site: mdbook needs micromamba"
  need_node || skipped "the dashboard's lints and browser test: Node.js 20 is not installed"
}

need_restic() {
  need_unpacked restic restic || need_conda restic restic || step "No restic: the tests that use it are skipped"
}

# Sets CNI_PATH to the directory of the reference plug-ins.
need_cni_plugins() {
  local package=containernetworking-plugins
  need jq:jq iptables:iptables
  export CNI_PATH=${CNI_PATH:-$CACHE/$package/usr/lib/cni}
  [ -x "$CNI_PATH/bridge" ] || need_unpacked no-such-command $package ||
    step "No CNI plug-ins: the tests that use them are skipped"
}

need_integration_tools() {
  local server
  need ip:iproute2 nft:nftables socat:socat etcd:etcd-server etcdctl:etcd-client mkfs.ext4:e2fsprogs
  need htpasswd:apache2-utils readelf:binutils pebble:pebble curl:curl openssl:openssl
  need ipset:ipset rpmbuild:rpm minisign:minisign knotd:knot python3:python3
  need_pypi moto_server 'moto[server]' # an S3 server for the snapshot test
  need_restic
  need_cni_plugins

  need_conda kubectl kubernetes-client || (need kubectl:kubernetes-client && command -v kubectl >/dev/null) ||
    step "No kubectl: the tests that use it are skipped"
  need_conda helm kubernetes-helm || step "No helm, which needs micromamba: the tests that use it are skipped"
  need_conda weed seaweedfs || step "No SeaweedFS, which needs micromamba: the tests that use it are skipped"

  # Debian 13 has promtool in a package of its own.
  for server in docker-registry prometheus prometheus-alertmanager victoria-metrics promtool; do
    need_unpacked $server $server || step "No $server: the tests that use it are skipped"
  done
}
