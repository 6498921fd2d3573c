# A saved nftables ruleset loads again, and flushed rules are restored.
# shellcheck shell=bash

scenario() {
  # The rules of ufw itself cannot be loaded by nft.
  ufw disable >/dev/null
  install_server
  deploy_sample
  { echo 'flush ruleset' && nft list ruleset 2>/dev/null; } >saved.nft
  unshare --net nft --file saved.nft
  passed "the saved ruleset loads"
  nft flush table ip clusterd
  eventually "the sample answers after a flush" sample_answers
  nft --file saved.nft
  systemctl restart clusterd
  eventually "the sample answers after a start on the saved ruleset" pod_reaches_sample_by_name
}
