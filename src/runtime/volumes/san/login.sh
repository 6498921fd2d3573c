# Logs in to an iSCSI target. The arguments select iscsiadm's node record, and standard input has further
# settings for it.
#
# iscsiadm takes passwords only from arguments and from its records. This script runs in a mount namespace of
# its own, where the records are in memory. iscsid keeps its copy for as long as the session lasts.
# shellcheck shell=sh
set -eu

if ! command -v iscsiadm >/dev/null; then
  echo "iscsiadm was not found: install open-iscsi or iscsi-initiator-utils on this node" >&2
  exit 1
fi

# Distributions use one directory or the other.
for records in /etc/iscsi/nodes /var/lib/iscsi/nodes; do
  mkdir -p $records
  mount -t tmpfs -o mode=700 tmpfs $records
done

iscsiadm --mode node "$@" --op new >/dev/null
cat >>"$(find /etc/iscsi/nodes /var/lib/iscsi/nodes -type f | head -n 1)"
exec iscsiadm --mode node "$@" --login
