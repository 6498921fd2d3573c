//! The views of Services, their endpoints, and NetworkPolicies.

use serde::Deserialize;

use super::common::{Named, NumberOrName, Present, Strings, View};
use crate::object::Value;

pub(crate) type Service = View<ServiceSpec, ServiceStatus>;
/// A [`Service`] without its metadata.
pub(crate) type ServiceBody = View<ServiceSpec, ServiceStatus, Present>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    #[serde(rename = "type")]
    pub kind: String,
    pub selector: Strings,
    pub ports: Vec<ServicePort>,
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Vec<String>,
    #[serde(rename = "externalIPs")]
    pub external_ips: Vec<String>,
    pub external_name: String,
    pub load_balancer_class: String,
    pub internal_traffic_policy: String,
    pub external_traffic_policy: String,
    pub session_affinity: String,
    pub publish_not_ready_addresses: bool,
    pub ip_family_policy: String,
    pub ip_families: Vec<String>,
    #[serde(rename = "loadBalancerIP")]
    pub load_balancer_ip: String,
    pub load_balancer_source_ranges: Vec<String>,
    pub health_check_node_port: u16,
    pub traffic_distribution: String,
}

impl ServiceSpec {
    pub(crate) fn is_headless(&self) -> bool {
        self.cluster_ip == "None"
    }

    /// Whether clients outside the cluster can reach the Service without a route.
    pub(crate) fn is_published(&self) -> bool {
        ["LoadBalancer", "NodePort"].contains(&self.kind.as_str()) || !self.external_ips.is_empty()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServicePort {
    pub name: String,
    pub protocol: String,
    pub port: u16,
    pub target_port: NumberOrName,
    pub node_port: Option<u16>,
    pub app_protocol: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceStatus {
    pub load_balancer: LoadBalancer,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LoadBalancer {
    pub ingress: Vec<BalancerAddress>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BalancerAddress {
    pub ip: String,
    pub hostname: String,
}

impl BalancerAddress {
    /// Returns the IP address, or else the host name.
    pub(crate) fn ip_or_hostname(&self) -> Option<&str> {
        [self.ip.as_str(), self.hostname.as_str()].into_iter().find(|address| !address.is_empty())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EndpointSlice {
    pub endpoints: Vec<Endpoint>,
    pub ports: Vec<EndpointPort>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EndpointPort {
    pub name: String,
    pub port: Option<u16>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Endpoint {
    pub node_name: Option<String>,
    pub target_ref: Named,
    pub conditions: EndpointConditions,
    pub addresses: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EndpointConditions {
    /// Whether the endpoint is ready. An endpoint without this field counts as ready.
    pub ready: Option<bool>,
}

/// A NetworkPolicy. Its label selectors stay JSON for `Selector::from_label_selector`, and are null if
/// absent.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PolicyView {
    pub spec: PolicySpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PolicySpec {
    pub pod_selector: Value,
    pub policy_types: Vec<String>,
    pub ingress: Vec<IngressPermission>,
    pub egress: Vec<EgressPermission>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct IngressPermission {
    pub from: Vec<Peer>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct EgressPermission {
    pub to: Vec<Peer>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Peer {
    pub pod_selector: Value,
    pub namespace_selector: Value,
    pub ip_block: Option<Present>,
}
