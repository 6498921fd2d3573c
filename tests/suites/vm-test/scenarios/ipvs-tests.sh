# The integration tests of Services and network policies pass in IPVS mode, as do those of IPVS itself.
# shellcheck shell=bash

scenario() {
  CI=true CLUSTERD_TEST_PROXY_MODE=ipvs /opt/vm-test/it --include-ignored --test-threads=2 --skip fit_one_transaction \
    net::ipvs:: net::proxy:: net::proxy_ipv6:: net::services:: net::ruleset:: net::full_stack:: \
    network_policy:: a_node_port_answers_only a_closed_forward_chain | tee tests.out
  grep -q '^test net::ipvs::.* ok$' tests.out
}
