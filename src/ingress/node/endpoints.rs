//! Keeps the endpoints of the routes' backends current, from Services and EndpointSlices.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Once};
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::NodeContext;
use super::slices::{port_endpoints, usable_addresses};
use crate::ingress::addresses::is_node_local;
use crate::ingress::proxy::ServiceEndpoints;
use crate::ingress::table::{Endpoints, ObjectName, Router, ServicePort};
use crate::model::health_checks::HostHealth;
use crate::model::network_policy::MANAGED_BY_LABEL;
use crate::object::annotations::{ALL_PORTS, STACK_LABEL};
use crate::object::well_known::ENDPOINT_SLICE_CONTROLLER;
use crate::object::well_known::label::SERVICE_NAME;
use crate::reconcile::informer::{IndexBy, Subscription};
use crate::reconcile::{Informer, Object};
use crate::stdx::net::ip::{DualStack, Family, HasFamily as _};
use crate::stdx::tasks::{RESTART, Tasks};

/// The interval at which the names of ExternalName Services are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of concurrent name lookups. Each occupies a blocking thread.
const LOOKUPS_MAX: usize = 4;
/// So many addresses of an external name are used. Each port that a route names has a copy of them.
const EXTERNAL_ADDRESSES_MAX: usize = 16;

static BY_SERVICE: IndexBy<EndpointSlice> =
    IndexBy(|slice| service_of_slice(slice).iter().map(ToString::to_string).collect());

fn service_of_slice(slice: &EndpointSlice) -> Option<ObjectName> {
    Some(ObjectName::new(slice.namespace(), slice.label(SERVICE_NAME)?))
}

/// Makes the backends of `router` follow the cluster's Services, until `tasks` stops.
pub(super) fn start(
    router: &Arc<Router>,
    context: &NodeContext,
    tasks: &Tasks,
) -> ServiceEndpoints {
    let resolver = Arc::new(EndpointResolver {
        services: context.informers.of(),
        slices: context.informers.of(),
        index: Once::new(),
        families: context.families,
        service_suffix: format!(".svc.{}", context.cluster_domain),
        external_names: Mutex::default(),
        name_added: Notify::new(),
    });

    let lookup = resolver.clone();
    let lookup = move |service: &ObjectName, port: &ServicePort| lookup.endpoints(service, port);
    router.references().set_endpoint_lookup(Box::new(lookup));

    let for_reach = router.clone();
    tasks.spawn_loop("ingress reach", RESTART, move || follow_reach(for_reach.clone()));

    let for_guard = resolver.clone();
    let subscriptions = resolver.subscribe(router);
    let router = router.clone();
    tasks.spawn_loop("ingress endpoints", RESTART, move || {
        let _owned_by_task = &subscriptions;
        resolver.clone().resolve_external_names(router.clone())
    });

    Box::new(move |address| for_guard.endpoints_behind(address))
}

/// Updates all backends whenever this host's checks have a new result.
async fn follow_reach(router: Arc<Router>) -> anyhow::Result<()> {
    let mut findings = HostHealth::of_process().subscribe();
    loop {
        let mut services: Vec<ObjectName> =
            router.references().backends().iter().map(|it| it.service.clone()).collect();
        services.dedup();
        services.iter().for_each(|service| router.references().update_endpoints(service));

        findings.changed().await?;
    }
}

struct EndpointResolver {
    services: Informer<core::Service>,
    slices: Informer<EndpointSlice>,
    /// Adds the index of `slices` when the first backend needs it.
    index: Once,
    families: DualStack<Family>,
    service_suffix: String,
    /// The addresses of the external names that backends use.
    external_names: Mutex<BTreeMap<String, Vec<IpAddr>>>,
    name_added: Notify,
}

impl EndpointResolver {
    fn subscribe(&self, router: &Arc<Router>) -> [Subscription; 2] {
        let on_service = router.clone();
        let on_slice = router.clone();
        [
            self.services.subscribe(move |event| {
                if let Some(service) = event.newest() {
                    let name = ObjectName::new(service.namespace(), service.name());
                    on_service.references().update_endpoints(&name);
                }
            }),
            self.slices.subscribe(move |event| {
                let names = event.old_and_new().filter_map(|slice| service_of_slice(slice));
                let mut names: Vec<ObjectName> = names.collect();
                names.dedup();
                names.iter().for_each(|name| on_slice.references().update_endpoints(name));
            }),
        ]
    }

    fn endpoints(&self, name: &ObjectName, port: &ServicePort) -> Endpoints {
        let service = self.services.get(&name.namespace, &name.name);
        let Some(spec) = service.as_ref().and_then(|service| service.spec.as_ref()) else {
            return Endpoints::default();
        };

        if spec.type_.as_deref() == Some("ExternalName") {
            return self.external_endpoints(&name.namespace, spec, port).unwrap_or_default();
        }
        let Some(port) = find_port(spec, port) else { return Endpoints::default() };

        let mut slices = self.slices_of(name);
        HostHealth::of_process().reach().unreachable.remove_from(&mut slices);

        Endpoints {
            service_exists: true,
            addresses: usable_addresses(
                &slices,
                port.name.as_deref().unwrap_or_default(),
                self.families,
            ),
            cluster_address: cluster_ip(spec).zip(port.port.try_into().ok()).map(SocketAddr::from),
            port_name: port.name.clone(),
            app_protocol: port.app_protocol.clone(),
            external_name: None,
            is_chosen_by_tenant: !has_only_selected_pods(spec, &slices),
        }
    }

    /// Returns the slices of a Service in the cluster's families. Network policies cover no other family.
    fn slices_of(&self, service: &ObjectName) -> Vec<Arc<EndpointSlice>> {
        self.index.call_once(|| self.slices.add_index(&BY_SERVICE));

        let mut slices = self.slices.by_index(&BY_SERVICE, &service.to_string());
        slices.retain(|slice| self.families.iter().any(|it| it.name() == slice.address_type));
        slices
    }

    /// Returns the endpoints to which the Service proxy may translate a connection to `address`.
    fn endpoints_behind(&self, address: SocketAddr) -> Vec<SocketAddr> {
        let ip = address.ip().to_canonical();
        let number = i32::from(address.port());

        let mut endpoints = Vec::new();
        for service in self.services.list("") {
            let has_ip = service_ips(&service).any(|own| own.parse() == Ok(ip));
            let has_all_ports = has_ip && service.annotation(ALL_PORTS) == Some("true");
            for port in service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()) {
                let is_listed = (has_ip && port.port == number) || port.node_port == Some(number);
                if !is_listed && !has_all_ports {
                    continue;
                }

                let slices = self.slices_of(&ObjectName::new(service.namespace(), service.name()));
                let port_name = port.name.as_deref().unwrap_or_default();
                let mut reached = port_endpoints(&slices, port_name, ip.family());
                // The Service of a stack also leads to pods that are not ready.
                if service.label(STACK_LABEL).is_none() {
                    reached.retain(|endpoint| endpoint.is_serving);
                }
                endpoints.extend(reached.iter().map(|endpoint| match is_listed {
                    true => endpoint.address,
                    false => SocketAddr::new(endpoint.address.ip(), address.port()),
                }));
            }
        }

        endpoints
    }

    /// Returns the Service that a name in the cluster's domain stands for.
    fn service_by_domain_name(&self, name: &str) -> Option<ObjectName> {
        let relative = name.trim_end_matches('.');
        let service = relative.strip_suffix(&self.service_suffix).or(relative.strip_suffix(".svc"));

        let (service, namespace) = service?.split_once('.')?;
        Some(ObjectName::new(namespace, service))
    }

    /// Whether an external name is only another name for pods of `namespace`.
    fn names_own_pods(&self, namespace: &str, name: &str) -> bool {
        let target = self.service_by_domain_name(name).filter(|it| &*it.namespace == namespace);
        let Some(target) = target else { return false };

        let service = self.services.get(namespace, &target.name);
        let spec = service.as_ref().and_then(|service| service.spec.as_ref());
        spec.is_some_and(|spec| has_only_selected_pods(spec, &self.slices_of(&target)))
    }

    /// An ExternalName Service need not declare a port that a route gives by number.
    fn external_endpoints(
        &self,
        namespace: &str,
        spec: &core::ServiceSpec,
        port: &ServicePort,
    ) -> Option<Endpoints> {
        let declared = find_port(spec, port);
        let number: u16 = match (declared, port) {
            (Some(declared), _) => match declared.target_port {
                Some(IntOrString::Int(target)) if target > 0 => target.try_into().ok()?,
                _ => declared.port.try_into().ok()?,
            },
            (None, ServicePort::Number(number) | ServicePort::Udp(number)) => *number,
            (None, ServicePort::Name(_)) => return None,
        };
        let name = spec.external_name.as_deref()?;
        let is_chosen_by_tenant = !self.names_own_pods(namespace, name);

        let mut names = self.external_names.lock();
        let addresses = names.entry(name.to_owned()).or_insert_with(|| {
            self.name_added.notify_one();
            Vec::new()
        });

        Some(Endpoints {
            service_exists: true,
            addresses: addresses.iter().map(|ip| SocketAddr::new(*ip, number)).collect(),
            cluster_address: None,
            port_name: declared.and_then(|port| port.name.clone()),
            app_protocol: declared.and_then(|port| port.app_protocol.clone()),
            external_name: Some(name.trim_end_matches('.').to_owned()),
            is_chosen_by_tenant,
        })
    }

    /// Resolves the external names in use, at intervals. It is idle while there are none.
    async fn resolve_external_names(self: Arc<Self>, router: Arc<Router>) -> anyhow::Result<()> {
        loop {
            let has_names = !self.external_names.lock().is_empty();
            tokio::select! {
                () = self.name_added.notified() => {}
                () = tokio::time::sleep(RESOLVE_INTERVAL), if has_names => {}
            }

            let users = self.services_by_external_name(&router);
            self.keep_only_used_names(&users);

            let lookups = futures::stream::iter(users).map(|(name, services)| {
                let resolver = self.clone();
                async move { (resolver.resolve(&name).await, name, services) }
            });
            let mut results = lookups.buffer_unordered(LOOKUPS_MAX);
            while let Some((addresses, name, services)) = results.next().await {
                // The last addresses stay in use while a name cannot be resolved.
                let Some(addresses) = addresses else { continue };
                self.external_names.lock().insert(name, addresses);
                services.iter().for_each(|service| router.references().update_endpoints(service));
            }
        }
    }

    fn keep_only_used_names(&self, users: &BTreeMap<String, Vec<ObjectName>>) {
        let mut names = self.external_names.lock();
        let count = names.len();
        names.retain(|name, _| users.contains_key(name));
        if names.len() < count {
            // A backend may have started to use a removed name since `users` was collected.
            self.name_added.notify_one();
        }
        for name in users.keys() {
            names.entry(name.clone()).or_default();
        }
    }

    fn services_by_external_name(&self, router: &Router) -> BTreeMap<String, Vec<ObjectName>> {
        let mut users: BTreeMap<String, Vec<ObjectName>> = BTreeMap::new();
        for backend in router.references().backends() {
            let service = self.services.get(&backend.service.namespace, &backend.service.name);
            if let Some(name) = service.and_then(|it| it.spec.as_ref()?.external_name.clone()) {
                users.entry(name).or_default().push(backend.service.clone());
            }
        }

        // The backends are sorted, and each port of a Service has one.
        users.values_mut().for_each(Vec::dedup);
        users
    }

    async fn resolve(&self, name: &str) -> Option<Vec<IpAddr>> {
        // The host's resolver does not know the cluster's domain.
        if let Some(service) = self.service_by_domain_name(name) {
            let service = self.services.get(&service.namespace, &service.name);
            return Some(
                service.and_then(|it| cluster_ip(it.spec.as_ref()?)).into_iter().collect(),
            );
        }

        let found = tokio::net::lookup_host((name, 0)).await;
        let found = found.inspect_err(|error| {
            tracing::debug!(name, %error, "failed to resolve the name of an ExternalName Service");
        });

        let found = found.ok()?.map(|address| address.ip().to_canonical());
        Some(choose_external_addresses(found.collect(), self.families))
    }
}

/// Keeps the allowed addresses of one of the cluster's families. Requests are balanced over all of them, and
/// the resolver lists first the family for which the host has a route.
pub(super) fn choose_external_addresses(
    mut addresses: Vec<IpAddr>,
    families: DualStack<Family>,
) -> Vec<IpAddr> {
    addresses.retain(|it| !is_node_local(*it) && families.get(it.family()).is_some());
    if let Some(first) = addresses.first().copied() {
        addresses.retain(|address| address.family() == first.family());
    }

    addresses.sort();
    addresses.dedup();
    addresses.truncate(EXTERNAL_ADDRESSES_MAX);
    addresses
}

/// Whether all endpoints are pods that the Service selects, and so pods of its own namespace. The label can
/// be forged, but the controller then overwrites the slice, provided that the Service has a selector.
fn has_only_selected_pods(spec: &core::ServiceSpec, slices: &[Arc<EndpointSlice>]) -> bool {
    spec.selector.as_ref().is_some_and(|selector| !selector.is_empty())
        && slices
            .iter()
            .all(|slice| slice.label(MANAGED_BY_LABEL) == Some(ENDPOINT_SLICE_CONTROLLER))
}

/// Returns the cluster IPs, the external IPs and the load balancer's IPs of a Service.
fn service_ips(service: &core::Service) -> impl Iterator<Item = &String> {
    let own = service.spec.iter().flat_map(|spec| {
        let lists = spec.cluster_ips.iter().chain(&spec.external_ips);
        spec.cluster_ip.iter().chain(lists.flatten())
    });

    let balancers = service.status.iter().flat_map(|status| &status.load_balancer);
    own.chain(balancers.flat_map(|it| it.ingress.iter().flatten()).flat_map(|entry| &entry.ip))
}

fn cluster_ip(spec: &core::ServiceSpec) -> Option<IpAddr> {
    spec.cluster_ip.as_deref()?.parse().ok()
}

fn find_port<'a>(spec: &'a core::ServiceSpec, port: &ServicePort) -> Option<&'a core::ServicePort> {
    let ports = spec.ports.iter().flatten();
    let mut ports = ports.filter(|it| it.protocol.as_deref().unwrap_or("TCP") == port.protocol());
    ports.find(|candidate| match port {
        ServicePort::Number(number) | ServicePort::Udp(number) => {
            candidate.port == i32::from(*number)
        }
        ServicePort::Name(name) => candidate.name.as_deref() == Some(&**name),
    })
}
