# An executable outside a package installs itself, and uninstall leaves nothing.
# shellcheck shell=bash

host_state() {
  ip -brief link | cut -d ' ' -f 1
  ip -4 route show table all
  nft list tables | grep clusterd || true
  iptables-save | grep -iE 'clusterd|cld|10\.42\.' || true
  findmnt --list --noheadings --output TARGET | grep -vE '^/run/docker/netns/default$|^/share$'
  docker ps --all --quiet
  docker images --format '{{.Repository}}:{{.Tag}}'
  find /etc /usr/local /run/systemd/{*.conf.d,system.control,transient} /sys/fs/cgroup \
    \( -name '*cluster*' -o -name '*kube*' \) 2>/dev/null || true
  ls /var/lib /var/log
  systemctl list-units --all --plain --no-legend 'clusterd*' 'kubepods*'
}

scenario() {
  dpkg-deb --extract "$PACKAGE" unpacked
  host_state >before
  unpacked/usr/bin/clusterd install server >/dev/null
  rm -r unpacked
  deploy_sample
  clusterd check
  clusterd uninstall --yes --snapshots
  host_state >after
  diff before after
  passed "the host is as it was"
}
