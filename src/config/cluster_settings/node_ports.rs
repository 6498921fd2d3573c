//! Derives the cluster's node port settings from a master's flags.

use std::collections::BTreeSet;

use crate::api::objects::SharedObjects;
use crate::config::{ServerOptions, disable};
use crate::model::floating::{API_ELECTION_PORT, NODE_ELECTION_PORT};
use crate::net::DNS_SERVER_PORT;
use crate::net::proxy::status::{HEALTH_PORT, METRICS_PORT};
use crate::object::node_ports::{CONFIG_MAP, NodePortSettings, PortRange};
use crate::stdx::limits::RESERVED_PORTS;
use crate::store::Store;

/// Returns the recorded range, unless this is the only master, whose flags alone count.
pub(crate) fn shared_range(objects: &SharedObjects, store: &Store) -> Option<PortRange> {
    let recorded = objects.get("configmaps", "", "kube-system", CONFIG_MAP)?;
    (store.members().voters.len() > 1).then(|| NodePortSettings::from_config_map(&recorded).range)
}

/// Returns what this master records when it becomes the leader.
pub(crate) fn settings(options: &ServerOptions, shared: Option<PortRange>) -> NodePortSettings {
    let mut reserved = BTreeSet::from(RESERVED_PORTS.map(|(_, port)| port));
    reserved.extend([options.https_port, options.kubelet_port]);
    reserved.extend([DNS_SERVER_PORT, HEALTH_PORT, METRICS_PORT]);
    reserved.extend(options.etcd_listen.map(|etcd| etcd.address.port()));
    if !options.disable.contains(disable::INGRESS) {
        reserved.extend([options.ingress.ingress_http_port, options.ingress.ingress_https_port]);
    }
    if options.network.floating_address_hook.is_some() {
        reserved.extend([API_ELECTION_PORT, NODE_ELECTION_PORT]);
    }

    let range = options.service_node_port_range.or(shared).unwrap_or_default();
    NodePortSettings { range, reserved }
}

/// A difference is not an error, because several masters could then never change their range.
pub(crate) fn warn_if_different(options: &ServerOptions, shared: Option<PortRange>) {
    if let Some((own, shared)) = options.service_node_port_range.zip(shared)
        && own != shared
    {
        tracing::warn!(
            "--service-node-port-range is {own}, but the cluster has {shared}: the leader's value \
             applies, so give every master the same"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_the_flag_keeps_the_range_of_the_other_masters() {
        let mut options = ServerOptions::defaults().unwrap();
        assert_eq!(settings(&options, None).range, PortRange::default());

        let kept = settings(&options, Some(PortRange::ALL));
        assert_eq!(kept.range, PortRange::ALL);
        assert!(kept.reserved.is_superset(&[22, 80, 443, 6443, 8472, 10_250].into()));

        options.service_node_port_range = Some(PortRange::default());
        assert_eq!(settings(&options, Some(PortRange::ALL)).range, PortRange::default());
    }
}
