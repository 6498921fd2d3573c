//! The Endpoints controller: maintains the Endpoints of each Service with a selector.
//!
//! The kind is deprecated but older clients still read it. Newer ones read EndpointSlices
//! (`endpoint_slices`).

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Node, Service,
};

use super::common::own_updates::OwnUpdates;
use super::common::pods::{self, is_ready, node_name};
use super::common::service_pods::{self, Port};
use crate::client::{DeleteOptions, Target};
use crate::object::status::Result;
use crate::object::well_known::{annotation, label};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, Change, Encoded, EventType, Object, ObjectKey};
use crate::stdx::sort::StableSort;

/// Maximum number of addresses in one Endpoints object. Truncation is marked with an annotation.
const ADDRESSES_MAX: usize = 1000;
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const CONTROLLER: &str = "endpoint-controller";

/// Groups a Service's addresses into subsets by their ports. Also returns whether they were truncated.
fn build_endpoint_subsets(
    service: &Service,
    pods: &[Arc<CachedPod>],
) -> (Vec<EndpointSubset>, bool) {
    let publish_not_ready = service_pods::publishes_not_ready(service);
    let family = service_pods::ip_families(service).primary();
    let mut by_ports: BTreeMap<Vec<Port>, [Vec<EndpointAddress>; 2]> = BTreeMap::new();
    for pod in pods.iter().filter(|pod| service_pods::can_be_endpoint(pod, publish_not_ready)) {
        let Some(ip) = service_pods::address_in(pod, family) else { continue };
        let ports = service_pods::ports(service, pod);
        let service_ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref());
        let portless = service_ports.is_none_or(Vec::is_empty);
        // A Service without ports has endpoints only if it is headless.
        if ports.is_empty() && (!portless || service_pods::has_cluster_ip(service)) {
            continue;
        }

        let address = EndpointAddress {
            ip: ip.to_string(),
            hostname: service_pods::hostname(service, pod),
            node_name: Some(node_name(pod).to_owned()).filter(|name| !name.is_empty()),
            target_ref: Some(service_pods::target_ref(pod)),
        };
        let ready = publish_not_ready || is_ready(pod);
        by_ports.entry(ports).or_default()[usize::from(!ready)].push(address);
    }

    let total = |side: usize| by_ports.values().map(|both| both[side].len()).sum::<usize>();
    let truncated = total(0) + total(1) > ADDRESSES_MAX;
    // When the Endpoints object is truncated, ready addresses are kept in preference to unready ones.
    let mut remaining = [ADDRESSES_MAX, ADDRESSES_MAX.saturating_sub(total(0))];
    let subsets = by_ports.into_iter().map(|(ports, mut both)| {
        for (side, addresses) in both.iter_mut().enumerate() {
            addresses.sort_stable_by(|a, b| a.ip.cmp(&b.ip));
            addresses.truncate(remaining[side]);
            remaining[side] -= addresses.len();
        }
        let [ready, not_ready] = both;
        EndpointSubset {
            addresses: non_empty(ready),
            not_ready_addresses: non_empty(not_ready),
            ports: non_empty(ports.into_iter().map(endpoint_port).collect()),
        }
    });

    let has_addresses =
        |it: &EndpointSubset| it.addresses.is_some() || it.not_ready_addresses.is_some();
    (subsets.filter(has_addresses).collect(), truncated)
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

fn endpoint_port(port: Port) -> EndpointPort {
    EndpointPort {
        name: Some(port.name).filter(|name| !name.is_empty()),
        port: port.port,
        protocol: Some(port.protocol),
        app_protocol: port.app_protocol,
    }
}

/// Returns the desired Endpoints, or `None` if the existing object is up to date.
fn plan(
    service: &Service,
    pods: &[Arc<CachedPod>],
    present: Option<&Endpoints>,
) -> Option<Endpoints> {
    let (subsets, truncated) = build_endpoint_subsets(service, pods);
    let subsets = non_empty(subsets);

    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(label::HEADLESS_SERVICE);
    if !service_pods::has_cluster_ip(service) {
        labels.insert(label::HEADLESS_SERVICE.to_owned(), String::new());
    }
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER.to_owned());

    let mut wanted = present.cloned().unwrap_or_default();
    let marked_truncated = wanted.annotation(OVER_CAPACITY).is_some();
    let same = wanted.subsets == subsets && wanted.metadata.labels.as_ref() == Some(&labels);
    if present.is_some() && same && marked_truncated == truncated {
        return None;
    }

    wanted.metadata.name = service.metadata.name.clone();
    wanted.metadata.namespace = service.metadata.namespace.clone();
    wanted.metadata.labels = Some(labels);
    wanted.subsets = subsets;

    let annotations = wanted.metadata.annotations.get_or_insert_default();
    annotations.remove(OVER_CAPACITY);
    if truncated {
        annotations.insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    }
    if let Some(time) =
        service_pods::last_change_trigger_time(service, pods.iter().map(|pod| &**pod))
    {
        annotations.insert(annotation::LAST_CHANGE_TRIGGER_TIME.to_owned(), time.to_string());
    }
    Some(wanted)
}

/// The Endpoints controller.
pub struct EndpointsController {
    services: Informer<Service>,
    pods: Informer<CachedPod>,
    nodes: Informer<Node>,
    endpoints: Informer<Encoded<Endpoints>>,
    updates: OwnUpdates,
}

impl EndpointsController {
    pub fn new(informers: &Informers) -> Self {
        let pods = informers.of();
        pods::index_by_node(&pods);
        Self {
            services: informers.of(),
            pods,
            nodes: informers.of(),
            endpoints: informers.of(),
            updates: OwnUpdates::default(),
        }
    }
}

#[async_trait]
impl Controller for EndpointsController {
    fn name(&self) -> &'static str {
        "endpoints"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.services.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.nodes.clone()),
            Arc::new(self.endpoints.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        // Include Endpoints whose Service was deleted while the controller was not running.
        let ours = self.endpoints.list("").into_iter();
        let ours = ours.filter(|it| it.label(MANAGED_BY) == Some(CONTROLLER)).map(|it| it.key());
        self.services.keys().into_iter().chain(ours).collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let mut subscriptions = service_pods::watch(&self.services, &self.pods, &self.nodes, queue);

        let queue = queue.clone();
        let updates = self.updates.clone();
        subscriptions.push(self.endpoints.subscribe_to_changes(move |event| {
            if let Some(endpoints) = event.newest().filter(|_| !updates.caused(event)) {
                queue.add_batched(endpoints.key());
            }
        }));
        subscriptions
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let present = self.endpoints.get_by_key(key);
        let Some(service) = self.services.get_by_key(key) else {
            if present.is_some_and(|it| it.label(MANAGED_BY) == Some(CONTROLLER)) {
                let target = Target::object(&Endpoints::gvr(), &key.namespace, &key.name);
                let options = DeleteOptions::default();
                pass.apply(Change::Delete { target, options }).await?;
            }
            return Ok(Action::Await);
        };

        let Some(selector) = service_pods::selector(&service) else { return Ok(Action::Await) };
        let mut pods = self.pods.select(&key.namespace, &selector);
        service_pods::discount_unreachable(&service, &mut pods, &self.nodes);
        pass.record_objects(pods.len());
        let service = service_pods::within_budget(service, &pods);

        let present = present.and_then(|it| it.decode());
        let Some(wanted) = plan(&service, &pods, present.as_ref()) else {
            return Ok(Action::Await);
        };

        let (change, reason, verb) = match present {
            None => (Change::create(&wanted), "FailedToCreateEndpoint", "create"),
            Some(_) => (Change::update(&wanted), "FailedToUpdateEndpoint", "update"),
        };
        match self.updates.apply(pass, change).await {
            Ok(_) => Ok(Action::Await),
            Err(status) if is_namespace_terminating(&status) => Ok(Action::Await),
            Err(status) => {
                let object = if verb == "create" { "endpoint for service" } else { "endpoint" };
                let message = format!("Failed to {verb} {object} {key}: {status}");
                pass.event(&wanted, EventType::Warning, reason, message);
                Err(status)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn service(more: Value) -> Service {
        let mut spec = json!({"clusterIP": "10.43.0.5", "selector": {"app": "web"},
            "ports": [{"name": "http", "port": 80, "targetPort": "web", "protocol": "TCP"}]});
        for (key, value) in more.as_object().into_iter().flatten() {
            spec[key] = value.clone();
        }
        serde_json::from_value(json!({"metadata": {"name": "web", "namespace": "ns"},
            "spec": spec}))
        .unwrap()
    }

    fn pod(name: &str, ip: &str, port: i32, ready: bool) -> Arc<CachedPod> {
        let status = if ready { "True" } else { "False" };
        let ports = json!([{"name": "web", "containerPort": port, "protocol": "TCP"}]);
        let pod = json!({"metadata": {"name": name, "namespace": "ns", "uid": name},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "ports": ports}]},
            "status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
                "conditions": [{"type": "Ready", "status": status}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn addresses_are_grouped_by_ports() {
        let service = service(json!({}));
        let pods = [
            pod("b", "10.0.0.2", 8080, true),
            pod("a", "10.0.0.1", 8080, true),
            pod("c", "10.0.0.3", 8080, false),
            pod("d", "10.0.0.4", 9090, true),
        ];
        let wanted = plan(&service, &pods, None).unwrap();
        let subsets = wanted.subsets.clone().unwrap();
        let ips = |list: &Option<Vec<EndpointAddress>>| -> Vec<String> {
            list.iter().flatten().map(|address| address.ip.clone()).collect()
        };
        assert_eq!(subsets.len(), 2);
        assert_eq!(ips(&subsets[0].addresses), ["10.0.0.1", "10.0.0.2"]);
        assert_eq!(ips(&subsets[0].not_ready_addresses), ["10.0.0.3"]);
        assert_eq!(subsets[1].ports.as_ref().unwrap()[0].port, 9090);
        assert_eq!(plan(&service, &pods, Some(&wanted)), None);
    }

    #[test]
    fn truncation_drops_not_ready_addresses_first() {
        let service = service(json!({"clusterIP": "None"}));
        let mut pods: Vec<_> = (0..900)
            .map(|at| pod(&format!("r{at}"), &format!("10.0.{}.{}", at / 250, at % 250), 80, true))
            .collect();
        pods.extend((0..200).map(|at| pod(&format!("n{at}"), &format!("10.1.0.{at}"), 80, false)));
        let wanted = plan(&service, &pods, None).unwrap();
        let subset = &wanted.subsets.as_ref().unwrap()[0];
        assert_eq!(subset.addresses.as_ref().unwrap().len(), 900);
        assert_eq!(subset.not_ready_addresses.as_ref().unwrap().len(), 100);
        assert_eq!(wanted.annotation(OVER_CAPACITY), Some("truncated"));
        assert_eq!(wanted.label(label::HEADLESS_SERVICE), Some(""));
    }
}
