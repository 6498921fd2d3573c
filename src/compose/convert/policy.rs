//! Converts a service's networks to labels of its pods, and to a NetworkPolicy.

use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::output::Manifest;
use super::{Converter, label_value, pairs, selector};
use crate::compose::project::model::{Network, Port};
use crate::model::network_policy::{COMPONENT_LABEL, DNS_COMPONENT, ROUTES_COMPONENT};
use crate::object::annotations::STACK_LABEL;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label::NAMESPACE_NAME;

/// Followed by a network's name, the label of the pods in it.
const NETWORK_PREFIX: &str = "network.stack.clusterd.io/";

fn component_peer(component: &str) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        namespace_selector: Some(selector(pairs([(NAMESPACE_NAME, SYSTEM_NAMESPACE)]))),
        pod_selector: Some(selector(pairs([(COMPONENT_LABEL, component)]))),
        ip_block: None,
    }
}

/// Admits the peers and the namespace's routes to all ports, and everybody to the published ports.
fn ingress_rules(peers: &[NetworkPolicyPeer], published: &[Port]) -> Vec<NetworkPolicyIngressRule> {
    let mut rules = vec![NetworkPolicyIngressRule { from: Some(peers.to_vec()), ports: None }];

    if !published.is_empty() {
        let ports = published.iter().map(|port| NetworkPolicyPort {
            port: Some(IntOrString::Int(port.target.into())),
            protocol: Some(port.protocol.to_uppercase()),
            end_port: None,
        });
        rules.push(NetworkPolicyIngressRule { from: None, ports: Some(ports.collect()) });
    }

    let routes = vec![component_peer(ROUTES_COMPONENT)];
    rules.push(NetworkPolicyIngressRule { from: Some(routes), ports: None });
    rules
}

impl Converter<'_> {
    /// Lets only the pods of the service's networks and its namespace's routes reach it, unless the whole
    /// stack is in one plain network.
    pub(super) fn add_policy(&mut self) {
        let service = self.service;
        let mut peers = Vec::new();
        let mut is_internal = !service.networks.is_empty();
        for name in service.networks.keys() {
            let Some(network) = self.project.networks.get(name) else { continue };
            peers.push(self.join_network(name, network));
            is_internal &= network.internal;
        }

        let is_offline = service.network_mode.as_deref() == Some("none");
        if !is_offline && !is_internal && !self.index.separate_services.contains(self.name) {
            return;
        }

        let mut types = vec!["Ingress".to_owned()];
        if is_offline || is_internal {
            types.push("Egress".to_owned());
        }

        let mut spec = NetworkPolicySpec {
            pod_selector: Some(selector(self.labels())),
            policy_types: Some(types),
            ingress: (!is_offline).then(|| ingress_rules(&peers, &service.ports)),
            egress: None,
        };
        if is_internal {
            peers.push(component_peer(DNS_COMPONENT));
            spec.egress = Some(vec![NetworkPolicyEgressRule { to: Some(peers), ports: None }]);
        }

        let policy = NetworkPolicy { metadata: self.metadata(""), spec: Some(spec) };
        self.output.add(&self.locate("networks"), Manifest::NetworkPolicy(policy));
    }

    /// Labels the pods as members of a network, and returns the peer that selects all its members.
    fn join_network(&mut self, name: &str, network: &Network) -> NetworkPolicyPeer {
        let key = format!("{NETWORK_PREFIX}{}", label_value(name));
        self.pod_metadata.labels.get_or_insert_default().insert(key.clone(), "true".to_owned());

        let location = self.project.locate(&["networks", name]);
        if !matches!(network.driver.as_deref(), None | Some("bridge" | "overlay")) {
            let text = "pods have one network; use the driver bridge or overlay";
            self.output.refuse(&location, text);
        }

        let mut peer = NetworkPolicyPeer::default();
        if network.external {
            self.output.warn(&location, "other stacks have names such as SERVICE.STACK");
            peer.namespace_selector = Some(LabelSelector::default());
        } else {
            let labels = pairs([(STACK_LABEL, &self.inputs.stack), (&key, "true")]);
            peer.pod_selector = Some(selector(labels));
        }
        peer
    }
}
