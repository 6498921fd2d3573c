//! The EndpointSlice controller: maintains the slices of each Service with a selector.
//!
//! Every slice update is sent to every node, so it minimizes the number of changed slices: one pod change
//! should update one slice (upstream's `endpointslice/reconciler.go`).

mod zone_hints;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone,
};
use parking_lot::Mutex;

use self::zone_hints::{NoHints, Weight, Zones};
use super::common::own_updates::OwnUpdates;
use super::common::pods::{self, is_ready, node_name};
use super::common::service_pods::{self, Port};
use crate::object::Status;
use crate::object::well_known::{ENDPOINT_SLICE_CONTROLLER, annotation, label};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::errors::{is_namespace_terminating, is_transient};
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, Encoded, EventType, Object, ObjectKey};
use crate::stdx::net::ip::Family;
use crate::stdx::sort::StableSort;

/// Maximum number of endpoints in one slice.
const SLICE_ENDPOINTS_MAX: usize = 100;
/// The index of slices by "namespace/service".
static BY_SERVICE: IndexBy<Encoded<EndpointSlice>> =
    IndexBy(|slice| service_of(slice).map(|key| key.to_string()).into_iter().collect());
/// Has the Services with `topology-mode: Auto` under the empty key.
static WITH_ZONE_HINTS: IndexBy<Service> =
    IndexBy(|service| zone_hints::is_requested(service).then(String::new).into_iter().collect());

fn endpoint_for_pod(
    service: &Service,
    pod: &CachedPod,
    zone: Option<String>,
    family: Family,
) -> Option<Endpoint> {
    let address = service_pods::address_in(pod, family)?;

    let serving = is_ready(pod);
    let terminating = pod.is_deleting();
    let ready = service_pods::publishes_not_ready(service) || (serving && !terminating);
    Some(Endpoint {
        addresses: vec![address.to_string()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: service_pods::hostname(service, pod),
        node_name: Some(node_name(pod).to_owned()).filter(|name| !name.is_empty()),
        target_ref: Some(service_pods::target_ref(pod)),
        hints: ready.then(|| topology_hints(service, node_name(pod), zone.as_deref())).flatten(),
        zone,
        ..Endpoint::default()
    })
}

/// Returns the hints that implement `trafficDistribution` for a ready endpoint.
fn topology_hints(service: &Service, node: &str, zone: Option<&str>) -> Option<EndpointHints> {
    let for_node = match service.spec.as_ref()?.traffic_distribution.as_deref()? {
        "PreferClose" | "PreferSameZone" => false,
        "PreferSameNode" => !node.is_empty(),
        _ => return None,
    };
    if zone_hints::is_requested(service) {
        return None;
    }

    (for_node || zone.is_some()).then(|| EndpointHints {
        for_nodes: for_node.then(|| vec![ForNode { name: node.to_owned() }]),
        for_zones: zone.map(|zone| vec![ForZone { name: zone.to_owned() }]),
    })
}

/// The fields that identify an endpoint across changes of its conditions.
fn endpoint_identity(endpoint: &Endpoint) -> (Vec<String>, Option<String>, Option<String>) {
    let uid = endpoint.target_ref.as_ref().and_then(|reference| reference.uid.clone());
    (endpoint.addresses.clone(), endpoint.node_name.clone(), uid)
}

fn endpoints_of(slice: &EndpointSlice) -> &[Endpoint] {
    slice.endpoints.as_deref().unwrap_or_default()
}

fn slice_ports(ports: &[Port]) -> Vec<EndpointPort> {
    let convert = |port: &Port| EndpointPort {
        name: Some(port.name.clone()),
        port: Some(port.port),
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    };
    ports.iter().map(convert).collect()
}

/// A slice's ports, sorted for comparison.
fn sorted_slice_ports(slice: &EndpointSlice) -> Vec<Port> {
    let mut ports: Vec<Port> = slice
        .ports
        .iter()
        .flatten()
        .map(|port| Port {
            name: port.name.clone().unwrap_or_default(),
            port: port.port.unwrap_or(0),
            protocol: port.protocol.clone().unwrap_or_default(),
            app_protocol: port.app_protocol.clone(),
        })
        .collect();
    ports.sort();
    ports
}

fn slice_labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.retain(|key, _| {
        key != label::SERVICE_NAME
            && key != label::ENDPOINT_SLICE_MANAGED_BY
            && key != label::HEADLESS_SERVICE
    });
    if !service_pods::has_cluster_ip(service) {
        labels.insert(label::HEADLESS_SERVICE.to_owned(), String::new());
    }
    labels.insert(label::SERVICE_NAME.to_owned(), service.name().to_owned());
    labels
        .insert(label::ENDPOINT_SLICE_MANAGED_BY.to_owned(), ENDPOINT_SLICE_CONTROLLER.to_owned());
    labels
}

/// Collects the slices to create, update and delete for one Service.
struct Planner<'a> {
    service: &'a Service,
    labels: BTreeMap<String, String>,
    trigger: Option<String>,
    create: Vec<EndpointSlice>,
    update: Vec<EndpointSlice>,
    delete: Vec<EndpointSlice>,
}

impl Planner<'_> {
    fn new_slice(&self, ports: &[Port], family: Family) -> EndpointSlice {
        let mut slice = EndpointSlice {
            address_type: family.name().to_owned(),
            endpoints: Some(Vec::new()),
            ports: Some(slice_ports(ports)),
            ..EndpointSlice::default()
        };
        slice.metadata.generate_name = Some(format!("{}-", self.service.name()));
        slice.metadata.namespace = self.service.metadata.namespace.clone();
        slice.metadata.labels = Some(self.labels.clone());
        slice.metadata.owner_references = Some(vec![self.service.owner_reference()]);
        slice
    }

    /// Distributes endpoints that have the same ports over EndpointSlices. It first fills the slices that
    /// must be updated anyway, then one with capacity for all remaining endpoints, then new slices.
    fn distribute_endpoints(
        &mut self,
        present: Vec<Arc<EndpointSlice>>,
        wanted: Vec<Endpoint>,
        ports: &[Port],
        family: Family,
    ) {
        let mut wanted: BTreeMap<_, _> =
            wanted.into_iter().map(|endpoint| (endpoint_identity(&endpoint), endpoint)).collect();

        // Keep each endpoint in the slice that has it.
        let mut touched = Vec::new();
        let mut untouched = Vec::new();
        for old in present {
            let retained: Vec<Endpoint> = endpoints_of(&old)
                .iter()
                .filter_map(|it| wanted.remove(&endpoint_identity(it)))
                .collect();
            let mut slice = (*old).clone();
            slice.metadata.labels = Some(self.labels.clone());
            let relabelled = slice.metadata.labels != old.metadata.labels;
            if retained == endpoints_of(&old) {
                let list = if relabelled { &mut touched } else { &mut untouched };
                list.push(slice);
            } else if retained.is_empty() {
                self.delete.push((*old).clone());
            } else {
                slice.endpoints = Some(retained);
                touched.push(slice);
            }
        }

        let mut remaining: Vec<Endpoint> = wanted.into_values().collect();
        touched.sort_stable_by_key(|slice| std::cmp::Reverse(endpoints_of(slice).len()));
        for slice in &mut touched {
            let free =
                SLICE_ENDPOINTS_MAX.saturating_sub(endpoints_of(slice).len()).min(remaining.len());
            slice.endpoints.get_or_insert_default().extend(remaining.drain(..free));
        }
        self.update.append(&mut touched);

        while !remaining.is_empty() {
            let fits = |slice: &EndpointSlice| {
                endpoints_of(slice).len() + remaining.len() <= SLICE_ENDPOINTS_MAX
            };
            let fullest = (0..untouched.len())
                .filter(|at| fits(&untouched[*at]))
                .max_by_key(|at| endpoints_of(&untouched[*at]).len());
            if let Some(at) = fullest {
                let mut slice = untouched.swap_remove(at);
                slice.endpoints.get_or_insert_default().append(&mut remaining);
                self.update.push(slice);
                return;
            }

            let mut slice = self.new_slice(ports, family);
            slice.endpoints =
                Some(remaining.drain(..remaining.len().min(SLICE_ENDPOINTS_MAX)).collect());
            self.create.push(slice);
        }
    }

    /// Returns the planned EndpointSlice writes. A deletion and a creation are merged into one update
    /// where possible.
    fn into_changes(mut self) -> Vec<Change> {
        let mut deletes = Vec::new();
        for old in std::mem::take(&mut self.delete) {
            let owned = old.controller().is_some_and(|owner| owner.uid == self.service.uid());
            let replacement =
                self.create.iter().rposition(|new| new.address_type == old.address_type);
            if owned && let Some(at) = replacement {
                let mut new = self.create.remove(at);
                new.metadata = old.metadata;
                new.metadata.labels = Some(self.labels.clone());
                self.update.push(new);
            } else {
                deletes.push(Change::delete(&old));
            }
        }

        let deleting = self.service.is_deleting();
        let annotate = |mut slice: EndpointSlice| {
            let annotations = slice.metadata.annotations.get_or_insert_default();
            match &self.trigger {
                Some(time) => annotations
                    .insert(annotation::LAST_CHANGE_TRIGGER_TIME.to_owned(), time.clone()),
                None => annotations.remove(annotation::LAST_CHANGE_TRIGGER_TIME),
            };
            slice
        };
        let creates = self.create.into_iter().filter(|_| !deleting).map(annotate);
        let creates: Vec<Change> = creates.map(|slice| Change::create(&slice)).collect();
        let updates = self.update.into_iter().map(annotate).map(|slice| Change::update(&slice));
        creates.into_iter().chain(updates).chain(deletes).collect()
    }
}

/// Plans the writes that make a Service's existing EndpointSlices match its pods. `zone_of` looks up a
/// node's zone, and returns `None` if the node does not exist. `zones` is needed for `topology-mode`.
fn plan(
    service: &Service,
    pods: &[Arc<CachedPod>],
    present: &[Arc<EndpointSlice>],
    zone_of: impl Fn(&str) -> Option<Option<String>>,
    zones: Option<&Result<Zones, NoHints>>,
) -> Vec<Change> {
    let trigger = service_pods::last_change_trigger_time(service, pods.iter().map(|pod| &**pod));
    let mut planner = Planner {
        service,
        labels: slice_labels(service),
        trigger: trigger.map(|time| time.to_string()),
        create: Vec::new(),
        update: Vec::new(),
        delete: Vec::new(),
    };

    let families = service_pods::ip_families(service);
    let wrong_family =
        present.iter().filter(|slice| families.iter().all(|it| it.name() != slice.address_type));
    planner.delete.extend(wrong_family.map(|slice| (**slice).clone()));
    let mut events = Vec::new();
    for family in families.iter() {
        let mut wanted = endpoints_by_ports(service, pods, &zone_of, family);
        if let Some(zones) = zones {
            events.extend(add_zone_hints(service, zones, &mut wanted, present));
        }

        let mut by_ports: BTreeMap<Vec<Port>, Vec<Arc<EndpointSlice>>> = BTreeMap::new();
        let of_family = present.iter().filter(|slice| slice.address_type == family.name());
        let mut retained = 0;
        let before = planner.create.len();
        for slice in of_family {
            if slice.controller().is_some_and(|owner| owner.uid == service.uid()) {
                by_ports.entry(sorted_slice_ports(slice)).or_default().push(slice.clone());
                retained += 1;
            } else {
                planner.delete.push((**slice).clone());
            }
        }

        let deleted = planner.delete.len();
        for (ports, endpoints) in wanted {
            let present = by_ports.remove(&ports).unwrap_or_default();
            planner.distribute_endpoints(present, endpoints, &ports, family);
        }

        // The remaining slices have ports that no pod serves. A Service without endpoints keeps one
        // placeholder slice, which has no endpoints and no ports.
        let leftover: Vec<_> = by_ports.into_values().flatten().collect();
        let emptied = planner.delete.len() - deleted;
        let needs_placeholder =
            planner.create.len() == before && retained == emptied + leftover.len();
        let placeholder_index = needs_placeholder
            .then(|| leftover.iter().position(|slice| is_placeholder(slice)))
            .flatten();
        if let Some(at) = placeholder_index {
            let mut slice = (*leftover[at]).clone();
            if slice.metadata.labels.as_ref() != Some(&planner.labels) {
                slice.metadata.labels = Some(planner.labels.clone());
                planner.update.push(slice);
            }
        } else if needs_placeholder {
            let slice = planner.new_slice(&[], family);
            planner.create.push(slice);
        }

        let obsolete = leftover.iter().enumerate().filter(|(at, _)| Some(*at) != placeholder_index);
        planner.delete.extend(obsolete.map(|(_, slice)| (**slice).clone()));
    }
    planner.into_changes().into_iter().chain(events).collect()
}

fn endpoints_by_ports(
    service: &Service,
    pods: &[Arc<CachedPod>],
    zone_of: impl Fn(&str) -> Option<Option<String>>,
    family: Family,
) -> BTreeMap<Vec<Port>, Vec<Endpoint>> {
    let mut endpoints: BTreeMap<Vec<Port>, Vec<Endpoint>> = BTreeMap::new();

    for pod in pods.iter().filter(|pod| service_pods::can_be_endpoint(pod, true)) {
        let zone = zone_of(node_name(pod));
        if zone.is_none() && !service_pods::publishes_not_ready(service) {
            continue;
        }
        if let Some(endpoint) = endpoint_for_pod(service, pod, zone.flatten(), family) {
            endpoints.entry(service_pods::ports(service, pod)).or_default().push(endpoint);
        }
    }
    endpoints
}

/// Returns an event if the hints are new, or impossible.
fn add_zone_hints(
    service: &Service,
    zones: &Result<Zones, NoHints>,
    wanted: &mut BTreeMap<Vec<Port>, Vec<Endpoint>>,
    present: &[Arc<EndpointSlice>],
) -> Option<Change> {
    let zones = zones.as_ref().map_err(NoHints::clone);
    if let Err(reason) =
        zones.and_then(|zones| zones.assign(wanted.values_mut().flatten().collect()))
    {
        let message = format!("Traffic goes to all zones, because {reason}");
        return Some(Change::event(
            service,
            EventType::Warning,
            "TopologyAwareHintsDisabled",
            message,
        ));
    }

    let mut old = present.iter().flat_map(|slice| endpoints_of(slice));
    old.all(|endpoint| endpoint.hints.is_none()).then(|| {
        let message = "Each zone has its own share of the endpoints";
        Change::event(service, EventType::Normal, "TopologyAwareHintsEnabled", message)
    })
}

fn is_placeholder(slice: &EndpointSlice) -> bool {
    endpoints_of(slice).is_empty() && slice.ports.iter().flatten().next().is_none()
}

/// The EndpointSlice controller.
pub struct EndpointSliceController {
    services: Informer<Service>,
    pods: Informer<CachedPod>,
    nodes: Informer<Node>,
    slices: Informer<Encoded<EndpointSlice>>,
    updates: OwnUpdates,
    /// The revision at which each Service with `topology-mode` was last planned.
    hinted_revisions: Mutex<BTreeMap<ObjectKey, u64>>,
}

impl EndpointSliceController {
    pub fn new(informers: &Informers) -> Self {
        let slices: Informer<Encoded<EndpointSlice>> = informers.of();
        slices.add_index(&BY_SERVICE);
        let pods = informers.of();
        pods::index_by_node(&pods);
        let services: Informer<Service> = informers.of();
        services.add_index(&WITH_ZONE_HINTS);

        Self {
            services,
            pods,
            nodes: informers.of(),
            slices,
            updates: OwnUpdates::default(),
            hinted_revisions: Mutex::default(),
        }
    }
}

/// The key of the Service that an EndpointSlice belongs to, if this controller manages the slice.
fn service_of(slice: &Encoded<EndpointSlice>) -> Option<ObjectKey> {
    let ours = slice.label(label::ENDPOINT_SLICE_MANAGED_BY) == Some(ENDPOINT_SLICE_CONTROLLER);
    let name = slice.label(label::SERVICE_NAME).filter(|_| ours)?;
    Some(ObjectKey::new(slice.namespace(), name))
}

#[async_trait]
impl Controller for EndpointSliceController {
    fn name(&self) -> &'static str {
        "endpointslice"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.services.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.nodes.clone()),
            Arc::new(self.slices.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.services.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let mut subscriptions = service_pods::watch(&self.services, &self.pods, &self.nodes, queue);

        let own = queue.clone();
        let updates = self.updates.clone();
        subscriptions.push(self.slices.subscribe_to_changes(move |event| {
            if updates.caused(event) {
                return;
            }
            let mut keys: Vec<_> = event.old_and_new().filter_map(|it| service_of(it)).collect();
            keys.dedup();
            keys.into_iter().for_each(|key| own.add_batched(key));
        }));

        // Adding or deleting a node, or changing its zone, affects the endpoints of its pods.
        let services = self.services.clone();
        let pods = self.pods.clone();
        let queue = queue.clone();
        subscriptions.push(self.nodes.subscribe_to_changes(move |event| {
            if let Some(node) = event.newest()
                && event.old.map(|node| node.label(label::ZONE))
                    != event.new.map(|node| node.label(label::ZONE))
            {
                let pods = pods::on_node(&pods, node.name());
                let keys = pods.iter().flat_map(|pod| service_pods::services_of(&services, pod));
                keys.for_each(|key| queue.add_batched(key));
            }

            if event.old.and_then(|it| Weight::of(it)) != event.new.and_then(|it| Weight::of(it)) {
                for service in services.by_index(&WITH_ZONE_HINTS, "") {
                    queue.add_batched(service.key());
                }
            }
        }));

        subscriptions
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action, Status> {
        let hinted_revision = self.hinted_revisions.lock().remove(key);

        // The garbage collector deletes the slices of a deleted Service.
        let Some(service) = self.services.get_by_key(key) else { return Ok(Action::Await) };
        let Some(selector) = service_pods::selector(&service) else {
            service_pods::within_budget_or_warn(pass, service, &[]);
            return Ok(Action::Await);
        };

        let mut pods = self.pods.select(&key.namespace, &selector);
        service_pods::discount_unreachable(&service, &mut pods, &self.nodes);
        pass.record_objects(pods.len());
        let service = service_pods::within_budget_or_warn(pass, service, &pods);

        let mut present = Encoded::decode_all(self.slices.by_index(&BY_SERVICE, &key.to_string()));
        present.retain(|slice| !slice.is_deleting());
        let zone_of = |name: &str| {
            self.nodes.get("", name).map(|node| node.label(label::ZONE).map(str::to_owned))
        };
        let zones = zone_hints::is_requested(&service).then(|| {
            pass.record_objects(self.nodes.len());
            self.hinted_revisions.lock().insert(key.clone(), service.revision());
            Zones::of(&self.nodes.list(""))
        });

        let changes = plan(&service, &pods, &present, zone_of, zones.as_ref());
        // A resync must not repeat the warning about hints.
        if hinted_revision == Some(service.revision())
            && changes.iter().all(|change| matches!(change, Change::Event { .. }))
        {
            return Ok(Action::Await);
        }

        for change in changes {
            pass.record_objects(self.nodes.len());
            match self.updates.apply(pass, change).await {
                Err(status) if is_namespace_terminating(&status) => return Ok(Action::Await),
                Err(status) if !is_transient(&status) => {
                    let text =
                        format!("Error updating Endpoint Slices for Service {key}: {status}");
                    pass.event(&*service, EventType::Warning, "FailedToUpdateEndpointSlices", text);
                    return Err(status);
                }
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

    fn service() -> Service {
        let service = json!({"metadata": {"name": "web", "namespace": "ns", "uid": "s",
            "labels": {"a": "b"}}, "spec": {"clusterIP": "10.43.0.5", "selector": {"app": "web"},
            "ipFamilies": ["IPv4"], "ports": [{"port": 80, "targetPort": 8080}]}});
        serde_json::from_value(service).unwrap()
    }

    fn pod(number: usize, ready: bool) -> Arc<CachedPod> {
        let ip = format!("10.0.{}.{}", number / 250, number % 250);
        let status = if ready { "True" } else { "False" };
        let pod = json!({"metadata": {"name": format!("p{number}"), "namespace": "ns",
            "uid": format!("p{number}")}, "spec": {"nodeName": "n", "containers": []},
            "status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
                "conditions": [{"type": "Ready", "status": status}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn fixed_zone_lookup(_: &str) -> Option<Option<String>> {
        Some(Some("z".to_owned()))
    }

    /// Applies planned writes to a list of EndpointSlices, simulating the API server.
    fn apply_slice_changes(
        mut slices: Vec<Arc<EndpointSlice>>,
        changes: &[Change],
    ) -> Vec<Arc<EndpointSlice>> {
        for (at, change) in changes.iter().enumerate() {
            let read =
                |value: &Value| -> EndpointSlice { serde_json::from_value(value.clone()).unwrap() };
            match change {
                Change::Create { object, .. } => {
                    let mut slice = read(object);
                    slice.metadata.name = Some(format!("new{}-{at}", slices.len()));
                    slice.metadata.uid = slice.metadata.name.clone();
                    slices.push(Arc::new(slice));
                }
                Change::Update { object, target } => {
                    let old = slices.iter_mut().find(|old| old.name() == target.name).unwrap();
                    *old = Arc::new(read(object));
                }
                Change::Delete { target, .. } => slices.retain(|old| old.name() != target.name),
                other => panic!("{other:?}"),
            }
        }
        slices
    }

    fn endpoint_counts(slices: &[Arc<EndpointSlice>]) -> Vec<usize> {
        slices.iter().map(|slice| endpoints_of(slice).len()).collect()
    }

    #[test]
    fn a_service_without_pods_has_one_empty_slice_that_is_reused() {
        let service = service();
        let none =
            apply_slice_changes(Vec::new(), &plan(&service, &[], &[], fixed_zone_lookup, None));
        assert_eq!(endpoint_counts(&none), [0]);
        assert_eq!(none[0].label(label::SERVICE_NAME), Some("web"));
        assert_eq!(plan(&service, &[], &none, fixed_zone_lookup, None), []);
        let changes = plan(&service, &[pod(1, true)], &none, fixed_zone_lookup, None);
        let one = apply_slice_changes(none, &changes);
        assert_eq!((changes.len(), endpoint_counts(&one)), (1, vec![1]));
        let endpoint = &endpoints_of(&one[0])[0];
        assert_eq!(endpoint.zone.as_deref(), Some("z"));
        assert_eq!(endpoint.conditions.as_ref().unwrap().ready, Some(true));
        assert_eq!(one[0].ports.as_ref().unwrap()[0].port, Some(8080));
        let changes = plan(&service, &[], &one, fixed_zone_lookup, None);
        assert_eq!(endpoint_counts(&apply_slice_changes(one, &changes)), [0]);
    }

    #[test]
    fn a_change_of_one_pod_touches_one_slice() {
        let service = service();
        let mut pods: Vec<_> = (0..250).map(|number| pod(number, true)).collect();
        let slices =
            apply_slice_changes(Vec::new(), &plan(&service, &pods, &[], fixed_zone_lookup, None));
        assert_eq!(endpoint_counts(&slices), [100, 100, 50]);
        assert_eq!(plan(&service, &pods, &slices, fixed_zone_lookup, None), []);
        pods[7] = pod(7, false);
        let changes = plan(&service, &pods, &slices, fixed_zone_lookup, None);
        assert_eq!(changes.len(), 1);
        let slices = apply_slice_changes(slices, &changes);
        pods.remove(8);
        pods.push(pod(999, true));
        let changes = plan(&service, &pods, &slices, fixed_zone_lookup, None);
        assert_eq!(changes.len(), 1, "the new endpoint fills the same slice");
        assert_eq!(endpoint_counts(&apply_slice_changes(slices, &changes)), [100, 100, 50]);
    }

    #[test]
    fn hints_follow_traffic_distribution() {
        let (mut service, pods, mut slices) =
            (service(), [pod(1, true), pod(2, false)], Vec::new());
        let (zones, nodes) = (json!([{"name": "z"}]), json!([{"name": "n"}]));
        for (distribution, expected) in [
            (Some("PreferSameZone"), json!({"forZones": zones})),
            (Some("PreferSameNode"), json!({"forZones": zones, "forNodes": nodes})),
            (Some("PreferClose"), json!({"forZones": zones})),
            (None, Value::Null),
        ] {
            service.spec.as_mut().unwrap().traffic_distribution = distribution.map(str::to_owned);
            let changes = plan(&service, &pods, &slices, fixed_zone_lookup, None);
            slices = apply_slice_changes(slices, &changes);
            let hints: Vec<_> = endpoints_of(&slices[0]).iter().map(|it| json!(it.hints)).collect();
            assert_eq!(hints, [expected, Value::Null], "{distribution:?}");
            assert_eq!(plan(&service, &pods, &slices, fixed_zone_lookup, None), []);
        }
        service.spec.as_mut().unwrap().traffic_distribution = Some("PreferSameZone".to_owned());
        assert_eq!(topology_hints(&service, "n", None), None, "the node has no zone");
    }

    #[test]
    fn topology_mode_overrides_traffic_distribution_and_reports_its_state() {
        let mut service = service();
        service.metadata.annotations =
            Some([(annotation::TOPOLOGY_MODE.into(), "Auto".into())].into());
        service.spec.as_mut().unwrap().traffic_distribution = Some("PreferSameNode".to_owned());
        let zones = Zones::of(&["y", "z"].map(|zone| zone_hints::tests::node(zone, 2)));

        let mut slices = Vec::new();
        for (is_second_ready, event, expected) in [
            (
                true,
                "Enabled",
                json!([{"forZones": [{"name": "z"}]}, {"forZones": [{"name": "y"}]}]),
            ),
            (false, "Disabled", json!([null, null])),
        ] {
            let pods = [pod(1, true), pod(2, is_second_ready)];
            let mut changes = plan(&service, &pods, &slices, fixed_zone_lookup, Some(&zones));
            let Some(Change::Event { reason, .. }) = changes.pop() else { panic!("no event") };
            assert_eq!(reason, format!("TopologyAwareHints{event}"));

            slices = apply_slice_changes(slices, &changes);
            let hints: Value = endpoints_of(&slices[0]).iter().map(|it| json!(it.hints)).collect();
            assert_eq!(hints, expected);
        }
    }

    #[test]
    fn a_terminating_pod_serves_but_is_not_ready() {
        let mut terminating = (*pod(1, true)).clone();
        terminating.metadata.deletion_timestamp =
            serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        let slices = apply_slice_changes(
            Vec::new(),
            &plan(&service(), &[Arc::new(terminating)], &[], fixed_zone_lookup, None),
        );
        let conditions = endpoints_of(&slices[0])[0].conditions.clone().unwrap();
        assert_eq!(conditions.ready, Some(false));
        assert_eq!(conditions.serving, Some(true));
        assert_eq!(conditions.terminating, Some(true));
    }

    #[test]
    fn each_family_of_a_service_has_its_own_slices() {
        let mut dual = service();
        dual.spec.as_mut().unwrap().ip_families = Some(vec!["IPv4".into(), "IPv6".into()]);
        let mut pods = [pod(1, true), pod(2, true)];
        let both = ["10.0.0.2", "fd00::2"].map(|ip| ip.parse::<std::net::IpAddr>().unwrap());
        Arc::make_mut(&mut pods[1]).status.addresses = both.into();

        let empty =
            apply_slice_changes(Vec::new(), &plan(&dual, &[], &[], fixed_zone_lookup, None));
        let changes = plan(&dual, &pods, &empty, fixed_zone_lookup, None);
        assert_eq!(changes.len(), 2, "both placeholders are reused");

        let slices = apply_slice_changes(empty, &changes);
        assert_eq!(endpoint_counts(&slices), [2, 1]);
        assert_eq!(slices[1].address_type, "IPv6");
        assert_eq!(endpoints_of(&slices[1])[0].addresses, ["fd00::2"]);
        assert!(plan(&dual, &pods, &slices, fixed_zone_lookup, None).is_empty());

        let downgrade = plan(&service(), &pods, &slices, fixed_zone_lookup, None);
        assert_eq!(endpoint_counts(&apply_slice_changes(slices, &downgrade)), [2]);
    }
}
