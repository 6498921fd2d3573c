//! The ingress controller of a node, which fills the route table from API objects and starts the proxy.
//!
//! It reads only through informers. On an agent, the watch cache therefore provides the routes, endpoints
//! and certificates after a restart without a master.

mod backend_events;
#[cfg(test)]
mod budget_tests;
mod controller;
mod endpoints;
mod permission;
mod port_events;
mod route_events;
mod routed;
mod secrets;
mod slices;
#[cfg(test)]
mod tests;
mod translate;
mod trial;

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};

pub(crate) use self::translate::{Translation, service_backends, translate_with_middlewares};
pub(crate) use self::trial::try_translation;
use super::options::IngressOptions;
use super::proxy::{AddressGuard, Ipv6Ports, Proxy};
use super::table::{BackendTls, Router};
pub(crate) use crate::model::ingress_classes::{Classes, class_name, is_ours};
use crate::model::network_policy::{BY_GROUP, HOSTS_GROUP, PodView, members_of_slice};
use crate::model::ownership::holders::addresses_of;
use crate::reconcile::Informers;
use crate::stdx::clock::SharedClock;
use crate::stdx::net::ip::{DualStack, Family, IpCidr};
use crate::stdx::net::sockets;
use crate::stdx::net::tls::TrustedCertificates;
use crate::stdx::tasks::{RESTART, Tasks};

/// What the ingress needs to know about its node.
#[derive(Clone)]
pub(crate) struct NodeContext {
    pub(crate) node_name: String,
    pub(crate) node_ips: DualStack<IpAddr>,
    /// The families of the cluster's pods and Services.
    pub(crate) families: DualStack<Family>,
    pub(crate) cluster_domain: String,
    /// The cluster's CAs, in PEM.
    pub(crate) ca_pem: String,
    /// Informers with the node's identity.
    pub(crate) informers: Informers,
    pub(crate) clock: SharedClock,
}

impl NodeContext {
    /// `ServingNode` publishes a node's IPv6 address under the same conditions.
    fn default_bind_address(&self) -> IpAddr {
        match self.node_ips.primary() {
            IpAddr::V4(_) => sockets::any_address(self.families),
            IpAddr::V6(_) => Family::V6.unspecified(),
        }
    }
}

/// A node also has the first host address of its pod CIDRs, from which it connects through the tunnel.
fn has_address(node: &Node, address: IpAddr) -> bool {
    let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let mut gateways = ranges.filter_map(|range| range.parse::<IpCidr>().ok()?.nth(1));

    gateways.any(|gateway| gateway == address) || addresses_of(node).contains(&address)
}

/// Returns the TLS with which the published dashboard's route accepts only the masters. It checks the same
/// name as the pods do.
fn masters_tls(ca_pem: &str) -> anyhow::Result<BackendTls> {
    let listed = CertificateDer::pem_slice_iter(ca_pem.as_bytes()).map_while(Result::ok);
    let trusted = TrustedCertificates::new(listed.collect::<Vec<_>>());
    let config = trusted.client_builder()?.with_no_client_auth();

    Ok(BackendTls::new(ServerName::try_from("kubernetes.default.svc")?, config))
}

/// Starts the node's ingress. It binds no port until there is a route.
pub(crate) fn start(
    context: NodeContext,
    mut options: IngressOptions,
    pods: Arc<dyn PodView>,
    ipv6_ports: Ipv6Ports,
    tasks: &Tasks,
) -> Proxy {
    let adds_ipv6 =
        options.ingress_bind_address.is_none() && context.default_bind_address().is_ipv4();
    let ipv6_ports = adds_ipv6.then_some(ipv6_ports);
    options.ingress_bind_address.get_or_insert(context.default_bind_address());

    let router = Arc::new(Router::default());
    match masters_tls(&context.ca_pem) {
        Ok(tls) => _ = router.tls_policies().of_masters.set(Arc::new(tls)),
        Err(error) => tracing::warn!(%error, "cannot serve a published dashboard without the CA"),
    }

    let service_endpoints = endpoints::start(&router, &context, tasks);
    controller::start(&router, &context, tasks);
    route_events::start(&router, &context, tasks);

    let nodes = context.informers.of::<Node>();
    let slices = context.informers.of::<EndpointSlice>();
    let is_of_node = move |address: IpAddr| {
        // The leader's list also has the addresses that are not in a Node's status.
        let hosts = slices.by_index(&BY_GROUP, HOSTS_GROUP);
        nodes.list("").iter().any(|node| has_address(node, address))
            || hosts.iter().any(|slice| members_of_slice(slice).contains(&(address, 0)))
    };
    let guard = Some(Arc::new(AddressGuard::new(pods, service_endpoints, Box::new(is_of_node))));
    let proxy =
        Proxy::start(router.clone(), options, &context.cluster_domain, guard, ipv6_ports, tasks);
    backend_events::start(&proxy, &router, &context, tasks);

    let reporter = proxy.clone();
    let group = tasks.clone();
    tasks.spawn_loop("ingress port events", RESTART, move || {
        let bindings = reporter.bindings();
        port_events::report_bind_errors(bindings, router.clone(), context.clone(), group.clone())
    });
    proxy
}
