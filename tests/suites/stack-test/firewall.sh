# What the suites with a real firewall share. Sourced, never run.
# shellcheck shell=bash

FIREWALL=$ROOT/tests/suites/stack-test/firewall

# unpack_firewall PACKAGE: unpacks it, and the dependencies that this machine lacks. Installing the package would
# start the firewall on this machine.
unpack_firewall() {
  local home=$CACHE/stack-test/$1 debs=$WORK/debs-$1 deb
  [ ! -d "$home" ] || return 0

  step "Unpacking $1"
  mkdir -p "$debs/partial" "$home.new"
  apt-get update -qq || return
  apt-get install -y -qq --download-only --reinstall --no-install-recommends \
    -o Dir::Cache::archives="$debs" -o APT::Sandbox::User=root "$1" >/dev/null || return
  for deb in "$debs"/*.deb; do dpkg-deb -x "$deb" "$home.new" || return; done

  # The hosts get only /usr and /etc, and /lib is a link into /usr.
  [ ! -d "$home.new/lib" ] || cp -a "$home.new/lib" "$home.new/usr" || return
  mv "$home.new" "$home"
}

# write_boot_program [PACKAGE...]: writes $WORK/boot for `dev-cluster --boot`. The hosts then have these unpacked
# packages, and start the firewall that `firewall choose` has named.
write_boot_program() {
  printf '#!/usr/bin/env bash\nexec %s\n' \
    "$(printf '%q ' "$FIREWALL" boot "$WORK/hosts" "${@/#/$CACHE/stack-test/}")" >"$WORK/boot"
  chmod +x "$WORK/boot"
}

# Prints the firewall commands in the output of `clusterd check`.
firewall_commands() { sed -nE 's/^ *((ufw|firewall-cmd|ip6?tables|nft) )/\1/p'; }
