# With firewalld on, the printed commands open the network, also after a reload.
# shellcheck shell=bash

scenario() {
  ufw disable >/dev/null
  systemctl start firewalld
  install_server
  clusterd check >check.out || true
  grep firewall check.out
  printed_commands '^firewall-cmd ' check.out | tee /dev/stderr | bash -e
  firewall-cmd --reload
  expect_open_network
  clusterd check
}
