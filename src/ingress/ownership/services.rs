//! Computes the record of ownership for a write of a Service. A Service without addresses outside the cluster
//! is not even decoded.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;
use serde::Deserialize;

use super::stored::{
    GATEWAY_CLASSES, GATEWAYS, INGRESS_CLASSES, Reader, Resource, SERVICES, Scope, Stored,
    may_assign_addresses,
};
use crate::api::admission::Request;
use crate::model::floating::{CLASS_POOL_ANNOTATION, GATEWAY_CONTROLLER};
use crate::model::ownership::holders::{
    API_SLICE, Conflict, Holders, HostServices, Owner, TooManyConflicts, api_port_in,
};
use crate::model::ownership::naming::Holder;
use crate::model::ownership::services::{self, Frontends};
use crate::model::ownership::{Holding, Record, Reservations};
use crate::object::ingress::{CLASS_NAME, ports_in_use};
use crate::object::status::Result;
use crate::object::well_known::NETWORKING_GROUP;
use crate::object::{Value, meta};
use crate::reconcile::{Object, ObjectKey};

pub(super) const PODS: Resource = Resource { name: "pods", group: "" };
pub(super) const NODES: Resource = Resource { name: "nodes", group: "" };
pub(super) const SLICES: Resource = Resource { name: "endpointslices", group: "discovery.k8s.io" };
const SERVICE_RANGES: Resource = Resource { name: "servicecidrs", group: NETWORKING_GROUP };
const LOAD_BALANCER: &str = "LoadBalancer";
const WARNINGS_MAX: usize = 5;
const SIBLINGS_MAX: usize = 32;

/// Returns the Service's new record of ownership, or `None` if the record stays as it is.
pub(super) async fn next_record(
    reader: &Reader,
    request: &mut Request,
    now: i64,
) -> Result<Option<Record>> {
    let Some(object) = &request.object else { return Ok(None) };
    if object["spec"]["type"] != LOAD_BALANCER && object["spec"]["externalIPs"].is_null() {
        // The allocator reads the reservations of other Services.
        if object["spec"]["type"] == "NodePort" {
            reader.catch_up().await?;
        }
        return Ok(Some(Record::default()));
    }

    let Ok(mut new) = Service::deserialize(object) else { return Ok(None) };
    let old = request.old.as_deref().and_then(|old| Service::deserialize(old).ok());
    let namespace = &request.attributes.namespace;
    new.metadata.namespace = Some(namespace.clone());

    // The strategy discards such a status after admission.
    if old.is_none() || object["spec"]["type"] != LOAD_BALANCER {
        new.status = None;
    }

    let may_assign = may_assign_addresses(request);
    let write = Write { old, new, may_assign, now };
    let decision = reader.search(namespace, move |stored| write.decide(stored)).await?;
    let decision = decision.map_err(|error| request.forbidden(error.to_string()))?;

    let tenant = (!may_assign).then_some(namespace.as_str());
    request.warnings.extend(decision.withheld.iter().take(WARNINGS_MAX).map(|conflict| {
        let conflict = conflict.describe(tenant);
        format!("{conflict}, so the Service is not served there; use another address or port")
    }));
    Ok(decision.record)
}

struct Write {
    old: Option<Service>,
    new: Service,
    may_assign: bool,
    now: i64,
}

#[derive(Default)]
struct Decision {
    record: Option<Record>,
    withheld: Vec<Conflict>,
}

impl Write {
    fn decide(&self, stored: &Stored) -> std::result::Result<Decision, TooManyConflicts> {
        let old = self.old.as_ref().map(holding).unwrap_or_default();
        let reservations = services::reservations(&self.new);
        let has_same_reservations = old.reservations.includes(&reservations);
        let siblings =
            if has_same_reservations { Vec::new() } else { self.siblings(stored, &reservations) };
        let mut record = old.next(&reservations, &siblings, self.old.is_some().then_some(self.now));

        let before = self.old.as_ref().map(Frontends::of).unwrap_or_default();
        let after = Frontends::of(&self.new);
        let asks_for_more = self.asks_for_more(&before, &after);
        // A host may have gained an external IP's address since the last write.
        let may_change =
            asks_for_more || before.record.withholds_any() || !after.external.is_empty();
        if after.addresses().next().is_none() || !may_change {
            return Ok(Decision { record: Some(record), withheld: Vec::new() });
        }

        let conflicts = match find_holders(stored, &after, &before).conflicts() {
            // Such a write may be the removal of a finalizer.
            Err(_) if has_same_reservations && !asks_for_more => return Ok(Decision::default()),
            result => result?,
        };

        let mut withheld = Vec::new();
        for (key, conflict) in conflicts {
            if !self.keeps(&conflict, &before, &after) {
                record.withhold(key);
                withheld.push(conflict);
            }
        }
        Ok(Decision { record: Some(record), withheld })
    }

    fn asks_for_more(&self, before: &Frontends, after: &Frontends) -> bool {
        // The load balancer takes along the ports that were checked when it got its first address.
        let is_checked =
            self.may_assign && !before.published.is_empty() && after.external.is_empty();

        !after.ports.is_subset(&before.ports)
            || !after.external.is_subset(&before.external)
            || (after.published != before.published && !is_checked)
    }

    /// Whether the Service keeps an address despite a conflict, because it was already served there or has
    /// just been assigned the address.
    fn keeps(&self, conflict: &Conflict, before: &Frontends, after: &Frontends) -> bool {
        if conflict.takes_port_of_hosts(after) {
            return false;
        }

        let address = conflict.address;
        let was_served = before.has(address, conflict.port.as_ref());
        if let Some(port) = &conflict.port {
            // A load balancer takes its ports along to a new node.
            let is_assigned = self.may_assign
                && after.published.contains(&address)
                && !before.published.contains(&address);
            let mut former = before.published.iter();
            return was_served || (is_assigned && former.any(|it| before.has(*it, Some(port))));
        }

        match (before.published.contains(&address), after.published.contains(&address)) {
            (false, true) => self.may_assign || was_served,
            // `externalIPs` must not hold on to an address that goes back to the pool.
            (true, false) => false,
            _ => was_served,
        }
    }

    /// Returns the namespace's Services that have one of the ports on the nodes' addresses.
    fn siblings(&self, stored: &Stored, reservations: &Reservations) -> Vec<Holding> {
        let mut siblings = Vec::new();
        if stored.floating_settings().has_pool() {
            return siblings;
        }

        let wanted = services::ports(&self.new);
        stored.scan(SERVICES, Scope::In(self.new.namespace()), &mut |text| {
            if siblings.len() < SIBLINGS_MAX
                && text.contains(LOAD_BALANCER)
                && let Ok(service) = serde_json::from_str::<Service>(text)
                && service.name() != self.new.name()
                && !services::ports(&service).is_disjoint(&wanted)
            {
                let mut sibling = holding(&service);
                sibling.reservations.retain_common(reservations);
                siblings.push(sibling);
            }
        });
        siblings
    }
}

fn holding(service: &Service) -> Holding {
    Holding { reservations: services::reservations(service), record: Record::of(&service.metadata) }
}

fn find_holders<'a>(stored: &Stored, wanted: &'a Frontends, before: &'a Frontends) -> Holders<'a> {
    let mut nodes = Vec::new();
    stored.scan(NODES, Scope::All, &mut |text| {
        if let Ok(mut node) = serde_json::from_str::<Node>(text) {
            // These are most of a Node's size.
            node.metadata.managed_fields = None;
            node.status.get_or_insert_default().images = None;
            nodes.push(Arc::new(node));
        }
    });
    let class = stored.get::<IngressClass>(INGRESS_CLASSES, "", CLASS_NAME);
    let listeners = class.as_ref().map(ports_in_use).unwrap_or_default();
    let api = stored.get::<EndpointSlice>(SLICES, API_SLICE.0, API_SLICE.1);
    let hosts = HostServices {
        nodes: &nodes,
        floating: &stored.floating_settings(),
        listeners: &listeners,
        api_port: api.as_ref().and_then(api_port_in),
    };
    let mut holders = Holders::new(wanted, before, &hosts);

    stored.scan(SERVICE_RANGES, Scope::All, &mut |text| {
        for range in items(&decode(text)["spec"]["cidrs"]).filter_map(Value::as_str) {
            holders.add_range(range, &Owner::cluster("the range of cluster IPs"));
        }
    });

    let others = Scope::Outside(&wanted.service.namespace);
    add_gateways(stored, others, &mut holders);
    stored.scan(SERVICES, others, &mut |text| {
        if [LOAD_BALANCER, "NodePort", "externalIPs"].iter().any(|word| text.contains(word))
            && let Ok(service) = serde_json::from_str(text)
        {
            holders.add_service(&service);
        }
    });

    if holders.needs_pods() {
        stored.scan(PODS, others, &mut |text| {
            if text.contains("\"hostPort\"")
                && let Ok(pod) = serde_json::from_str::<Pod>(text)
            {
                holders.add_pod(&pod);
            }
        });
    }
    holders
}

fn add_gateways(stored: &Stored, scope: Scope<'_>, holders: &mut Holders<'_>) {
    let mut classes = BTreeSet::new();
    stored.scan(GATEWAY_CLASSES, Scope::All, &mut |text| {
        let class = decode(text);
        if class["spec"]["controllerName"] == GATEWAY_CONTROLLER {
            let name = meta::name(&class);
            let pool = meta::text(&class, &["metadata", "annotations", CLASS_POOL_ANNOTATION]);
            for range in pool.split(',') {
                holders
                    .add_range(range.trim(), &Owner::cluster(format!("the GatewayClass {name}")));
            }
            classes.insert(name.to_owned());
        }
    });

    stored.scan(GATEWAYS, scope, &mut |text| {
        let gateway = decode(text);
        if !classes.contains(meta::text(&gateway, &["spec", "gatewayClassName"])) {
            return;
        }

        let addresses = items(&gateway["status"]["addresses"]);
        let addresses = addresses.filter_map(|address| address["value"].as_str()?.parse().ok());
        let ports = items(&gateway["spec"]["listeners"]).filter_map(|listener| {
            let protocol = listener["protocol"].as_str().filter(|name| *name == "UDP");
            Some(services::port(protocol, listener["port"].as_i64()?.try_into().ok()?))
        });
        let key = ObjectKey::new(meta::namespace(&gateway), meta::name(&gateway));
        let holder = Owner::Object(Holder::new("Gateway", key));
        holders.add_ports(&addresses.collect(), &ports.collect(), &holder);
    });
}

fn decode(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
