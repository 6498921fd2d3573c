//! Mirrors user-managed Endpoints into EndpointSlices, which are what nodes read.
//!
//! Only Services without a selector are mirrored; the others get their slices from their pods (upstream's
//! `endpointslicemirroring`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};

use super::common::handlers;
use crate::object::status::Result;
use crate::object::well_known::{annotation, label};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Change, Encoded, EventType, Object, ObjectKey};

/// Maximum number of mirrored addresses per subset (upstream's `--mirroring-max-endpoints-per-subset`).
const SUBSET_ENDPOINTS_MAX: usize = 1000;
const CONTROLLER: &str = "endpointslicemirroring-controller.k8s.io";
/// The index of mirrored slices by "namespace/service".
static BY_SERVICE: IndexBy<Encoded<EndpointSlice>> =
    IndexBy(|slice| service_of(slice).map(|key| key.to_string()).into_iter().collect());

/// The address type and sorted ports by which addresses are grouped into EndpointSlices.
type PortKey = (String, Vec<(String, i32, String, Option<String>)>);

fn port_key(family: &str, ports: &[EndpointPort]) -> PortKey {
    let mut ports: Vec<_> = ports
        .iter()
        .map(|port| {
            let name = port.name.clone().unwrap_or_default();
            let protocol = port.protocol.clone().unwrap_or_default();
            (name, port.port.unwrap_or(0), protocol, port.app_protocol.clone())
        })
        .collect();
    ports.sort();
    (family.to_owned(), ports)
}

fn ports_of(subset: &EndpointSubset) -> Vec<EndpointPort> {
    let ports = subset.ports.iter().flatten();
    ports
        .map(|port| EndpointPort {
            name: Some(port.name.clone().unwrap_or_default()),
            port: Some(port.port),
            protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
            app_protocol: port.app_protocol.clone(),
        })
        .collect()
}

fn endpoint_from_address(address: &EndpointAddress, ready: bool) -> Option<(IpAddr, Endpoint)> {
    let ip: IpAddr = address.ip.parse().ok()?;
    let conditions = EndpointConditions { ready: Some(ready), ..EndpointConditions::default() };
    let endpoint = Endpoint {
        addresses: vec![ip.to_string()],
        conditions: Some(conditions),
        hostname: address.hostname.clone().filter(|name| !name.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    };
    Some((ip, endpoint))
}

/// The EndpointSlices that mirror an Endpoints object.
#[derive(Default)]
struct DesiredSlices {
    /// They have no names yet.
    slices: BTreeMap<PortKey, EndpointSlice>,
    /// The number of addresses that were skipped because they are invalid.
    invalid: usize,
    /// The number of addresses that were dropped for exceeding the per-subset limit.
    surplus: usize,
}

impl DesiredSlices {
    fn warn_of_skipped_addresses(&self, endpoints: &Endpoints, pass: &Pass) {
        let Self { invalid, surplus, .. } = *self;
        if invalid > 0 {
            let text =
                format!("Skipped {invalid} invalid IP addresses when mirroring to EndpointSlices");
            pass.event(endpoints, EventType::Warning, "InvalidIPAddress", text);
        }

        if surplus > 0 {
            let text = format!(
                "A max of {SUBSET_ENDPOINTS_MAX} addresses can be mirrored to EndpointSlices per \
                 Endpoints subset. {surplus} addresses were skipped"
            );
            pass.event(endpoints, EventType::Warning, "TooManyAddressesToMirror", text);
        }
    }
}

fn desired_slices(endpoints: &Endpoints) -> DesiredSlices {
    let mut desired = DesiredSlices::default();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = ports_of(subset);
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let not = subset.not_ready_addresses.iter().flatten().map(|address| (address, false));

        let mut copied = 0;
        for (address, ready) in ready.chain(not) {
            if copied >= SUBSET_ENDPOINTS_MAX {
                desired.surplus += 1;
                continue;
            }
            let Some((ip, endpoint)) = endpoint_from_address(address, ready) else {
                desired.invalid += 1;
                continue;
            };

            let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
            let slice = desired
                .slices
                .entry(port_key(family, &ports))
                .or_insert_with(|| empty_slice(endpoints, family, ports.clone()));
            let list = slice.endpoints.get_or_insert_default();
            if !list.iter().any(|other| other.addresses == endpoint.addresses) {
                list.push(endpoint);
            }
            copied += 1;
        }
    }
    desired
}

fn empty_slice(endpoints: &Endpoints, family: &str, ports: Vec<EndpointPort>) -> EndpointSlice {
    let mut slice = EndpointSlice {
        address_type: family.to_owned(),
        endpoints: Some(Vec::new()),
        ports: Some(ports),
        ..EndpointSlice::default()
    };

    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.insert(label::SERVICE_NAME.to_owned(), endpoints.name().to_owned());
    labels.insert(label::ENDPOINT_SLICE_MANAGED_BY.to_owned(), CONTROLLER.to_owned());
    let mut annotations = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|name, _| {
        name != annotation::LAST_CHANGE_TRIGGER_TIME && name != annotation::LAST_APPLIED
    });

    slice.metadata.generate_name = Some(format!("{}-", endpoints.name()));
    slice.metadata.namespace = endpoints.metadata.namespace.clone();
    slice.metadata.labels = Some(labels);
    slice.metadata.annotations = (!annotations.is_empty()).then_some(annotations);
    slice.metadata.owner_references = Some(vec![endpoints.owner_reference()]);
    slice
}

fn is_slice_up_to_date(old: &EndpointSlice, new: &EndpointSlice) -> bool {
    old.endpoints == new.endpoints
        && old.metadata.labels == new.metadata.labels
        && old.metadata.annotations.clone().filter(|all| !all.is_empty())
            == new.metadata.annotations
        && old.metadata.owner_references == new.metadata.owner_references
}

/// Turns the desired EndpointSlice `new` into an update of the existing EndpointSlice `old`.
fn reuse_slice(old: &EndpointSlice, mut new: EndpointSlice) -> EndpointSlice {
    let metadata = std::mem::take(&mut new.metadata);
    new.metadata = old.metadata.clone();
    new.metadata.labels = metadata.labels;
    new.metadata.annotations = metadata.annotations;
    new.metadata.owner_references = metadata.owner_references;
    new
}

fn plan(
    mut wanted: BTreeMap<PortKey, EndpointSlice>,
    present: &[Arc<EndpointSlice>],
) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut unused = Vec::new();
    for old in present {
        let ports = old.ports.as_deref().unwrap_or_default();
        match wanted.remove(&port_key(&old.address_type, ports)) {
            Some(new) if is_slice_up_to_date(old, &new) => {}
            Some(new) => changes.push(Change::update(&reuse_slice(old, new))),
            None => unused.push(old),
        }
    }

    for new in wanted.into_values() {
        // `addressType` is immutable, so only an EndpointSlice of the same type can be reused.
        let at = unused.iter().position(|old| old.address_type == new.address_type);
        changes.push(match at {
            Some(at) => Change::update(&reuse_slice(unused.remove(at), new)),
            None => Change::create(&new),
        });
    }

    changes.extend(unused.into_iter().map(|old| Change::delete(&**old)));
    changes
}

/// The EndpointSlice mirroring controller.
pub struct EndpointSliceMirroring {
    endpoints: Informer<Encoded<Endpoints>>,
    services: Informer<Service>,
    slices: Informer<Encoded<EndpointSlice>>,
}

/// The key of the Service that an EndpointSlice belongs to, if this controller manages the slice.
fn service_of(slice: &Encoded<EndpointSlice>) -> Option<ObjectKey> {
    let ours = slice.label(label::ENDPOINT_SLICE_MANAGED_BY) == Some(CONTROLLER);
    let name = slice.label(label::SERVICE_NAME).filter(|_| ours)?;
    Some(ObjectKey::new(slice.namespace(), name))
}

impl EndpointSliceMirroring {
    pub fn new(informers: &Informers) -> Self {
        let slices: Informer<Encoded<EndpointSlice>> = informers.of();
        slices.add_index(&BY_SERVICE);
        Self { endpoints: informers.of(), services: informers.of(), slices }
    }

    /// The Endpoints at `key`, if they should be mirrored.
    fn endpoints_to_mirror(&self, key: &ObjectKey) -> Option<Endpoints> {
        let endpoints = self.endpoints.get_by_key(key).filter(|it| !it.is_deleting())?;
        let service = self.services.get_by_key(key)?;
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        // Endpoints with a leader annotation are a lock, not a list of addresses.
        let skipped = endpoints.label(label::SKIP_MIRROR) == Some("true")
            || endpoints.annotation(annotation::LEADER).is_some();
        (selector.is_none() && !skipped).then(|| endpoints.decode())?
    }
}

#[async_trait]
impl Controller for EndpointSliceMirroring {
    fn name(&self) -> &'static str {
        "endpointslicemirroring"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.endpoints.clone()),
            Arc::new(self.services.clone()),
            Arc::new(self.slices.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.endpoints.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let endpoints = handlers::enqueue_self(&self.endpoints, queue);

        let of_services = queue.clone();
        let services = self.services.subscribe(move |event| {
            let selector = |service: &Arc<Service>| {
                service.spec.as_ref().is_some_and(|spec| spec.selector.is_some())
            };
            if event.old.map(selector) != event.new.map(selector) {
                of_services.add(event.newest().map(|it| it.key()).unwrap_or_default());
            }
        });

        let queue = queue.clone();
        let slices = self.slices.subscribe(move |event| {
            for key in event.old_and_new().filter_map(|slice| service_of(slice)) {
                queue.add(key);
            }
        });

        vec![endpoints, services, slices]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let present = Encoded::decode_all(self.slices.by_index(&BY_SERVICE, &key.to_string()));
        let wanted = match self.endpoints_to_mirror(key) {
            None => BTreeMap::new(),
            Some(endpoints) => {
                let desired = desired_slices(&endpoints);
                desired.warn_of_skipped_addresses(&endpoints, pass);
                desired.slices
            }
        };

        for change in plan(wanted, &present) {
            match pass.apply(change).await {
                Err(status) if is_namespace_terminating(&status) => return Ok(Action::Await),
                other => other?,
            };
        }
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn endpoints(subsets: Value) -> Endpoints {
        let endpoints = json!({"metadata": {"name": "db", "namespace": "ns", "uid": "e",
            "labels": {"a": "b"}}, "subsets": subsets});
        serde_json::from_value(endpoints).unwrap()
    }

    #[test]
    fn each_set_of_ports_and_family_has_one_slice() {
        let subsets = json!([
            {"addresses": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}, {"ip": "oops"}],
             "notReadyAddresses": [{"ip": "10.0.0.2"}], "ports": [{"port": 80}]},
            {"addresses": [{"ip": "10.0.0.3"}], "ports": [{"port": 81}]},
        ]);
        let DesiredSlices { slices, invalid, surplus } = desired_slices(&endpoints(subsets));
        assert_eq!((slices.len(), invalid, surplus), (3, 1, 0));
        let first = slices.values().next().unwrap();
        let ready =
            first.endpoints.iter().flatten().map(|it| it.conditions.as_ref().unwrap().ready);
        assert_eq!(ready.collect::<Vec<_>>(), [Some(true), Some(false)]);
        assert_eq!(first.label(label::SERVICE_NAME), Some("db"));
    }

    #[test]
    fn a_slice_is_updated_instead_of_recreated() {
        let at = |port: i32, ip: &str| {
            let subset = json!({"addresses": [{"ip": ip}], "ports": [{"port": port}]});
            desired_slices(&endpoints(json!([subset]))).slices
        };
        let mut existing = at(80, "10.0.0.1").into_values().next().unwrap();
        existing.metadata.name = Some("db-x".to_owned());
        let present = [Arc::new(existing)];
        assert_eq!(plan(at(80, "10.0.0.1"), &present), []);
        for changed in [at(80, "10.0.0.2"), at(81, "10.0.0.1")] {
            let changes = plan(changed, &present);
            assert!(
                matches!(&changes[..], [Change::Update { target, .. }] if target.name == "db-x")
            );
        }
        assert!(matches!(
            &plan(at(80, "fd00::1"), &present)[..],
            [Change::Create { .. }, Change::Delete { .. }]
        ));
    }

    #[test]
    fn a_thousand_addresses_of_a_subset_are_mirrored() {
        let addresses: Vec<Value> =
            (0..1001).map(|at| json!({"ip": format!("10.0.{}.{}", at / 250, at % 250)})).collect();
        let desired = desired_slices(&endpoints(json!([{"addresses": addresses}])));

        let mirrored = desired.slices.values().flat_map(|slice| slice.endpoints.iter().flatten());
        assert_eq!((mirrored.count(), desired.surplus), (1000, 1));
    }
}
