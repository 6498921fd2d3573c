//! Computes all writes and events of floating addresses from the cached objects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Service};
use serde_json::{Value, json};

use super::allocate::{AddressRequest, Refusal, allocate};
use super::candidates::{Fault, Health, Host, Need, assign, fault};
use super::claims::{Gateway, GatewayClass, GatewayNeed, gateway_need, is_local, service_claims};
use crate::client::PatchKind;
use crate::controllers::load_balancer::current_ingress;
use crate::model::cluster_identity::Addresses;
use crate::model::floating::{
    ASSIGNMENTS_ANNOTATION, Assignment, Assignments, Contacts, GATEWAY_ANNOTATION, GatewayGrant,
    Purpose, REPORT_ANNOTATION, Settings, encode, stable_hash,
};
use crate::reconcile::change::reference_to;
use crate::reconcile::{Change, EventType, Object};
use crate::stdx::net::ip::DualStack;

pub(super) struct Snapshot<'a> {
    pub(super) settings: Settings,
    /// Tells this cluster's elections from those of any other.
    pub(super) realm: &'a str,
    pub(super) allowed: Addresses,
    /// The Unix time.
    pub(super) now: u32,
    pub(super) nodes: Vec<Arc<Node>>,
    /// The LoadBalancer Services. Of two that compete, the earlier wins.
    pub(super) services: Vec<Arc<Service>>,
    /// In order of precedence too.
    pub(super) gateways: Vec<Arc<Gateway>>,
    pub(super) classes: Vec<Arc<GatewayClass>>,
    /// Returns the nodes on which a Service has ready endpoints.
    pub(super) endpoint_nodes: &'a dyn Fn(&Service) -> BTreeSet<String>,
}

/// A lasting state of an object, for an event.
pub(super) struct Notice {
    pub(super) regarding: ObjectReference,
    pub(super) kind: EventType,
    pub(super) reason: &'static str,
    pub(super) message: String,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) changes: Vec<Change>,
    pub(super) notices: Vec<Notice>,
    /// Every address that floats, with what is wrong with it.
    pub(super) faults: BTreeMap<IpAddr, Option<Fault>>,
    /// The first object that gets no address because the pool is too small.
    pub(super) starved: Option<String>,
}

struct Planner<'a> {
    snapshot: &'a Snapshot<'a>,
    plan: Plan,
    needs: BTreeMap<IpAddr, Need>,
    /// The objects that have each address.
    users: BTreeMap<IpAddr, Vec<ObjectReference>>,
}

fn reserved_addresses(settings: &Settings, hosts: &[Host]) -> BTreeMap<IpAddr, String> {
    let mut reserved = BTreeMap::new();
    for host in hosts {
        reserved.extend(host.addresses.iter().map(|ip| (*ip, format!("the node {}", host.name))));
    }

    // What a node reports about itself does not take an address that is in use.
    for assignment in hosts.iter().flat_map(|host| &host.assignments.addresses) {
        reserved.remove(&assignment.address);
    }

    reserved.extend(settings.api.iter().map(|ip| (*ip, "the API (--api-vip)".to_owned())));
    reserved
        .extend(settings.ingress.iter().map(|ip| (*ip, "the ingress (--ingress-vip)".to_owned())));
    reserved
}

pub(super) fn plan(snapshot: &Snapshot<'_>) -> Plan {
    let settings = &snapshot.settings;
    let hosts = Host::all(&snapshot.nodes);

    let ingress = Need { purpose: Purpose::Ingress, local_nodes: None };
    let addresses = settings.ingress.difference(&settings.api);
    let needs = addresses.map(|address| (*address, ingress.clone())).collect();
    let mut planner = Planner { snapshot, plan: Plan::default(), needs, users: BTreeMap::new() };

    planner.plan_pool(&reserved_addresses(settings, &hosts));
    planner.warn_nodes(&hosts);
    planner.hold_back();
    let assignments = assign(&planner.needs, &hosts, snapshot.now);
    let candidates = candidates_by_address(&hosts, &assignments);
    planner.plan_nodes(&hosts, &assignments, &candidates);
    planner.plan_notices(&hosts, candidates);
    planner.plan
}

type Candidates<'a> = BTreeMap<IpAddr, Vec<&'a Host>>;

fn candidates_by_address<'a>(
    hosts: &'a [Host],
    assignments: &BTreeMap<String, Vec<Assignment>>,
) -> Candidates<'a> {
    let mut candidates = Candidates::new();
    for host in hosts {
        for assignment in assignments.get(&host.name).into_iter().flatten() {
            candidates.entry(assignment.address).or_default().push(host);
        }
    }
    candidates
}

impl Planner<'_> {
    fn plan_pool(&mut self, reserved: &BTreeMap<IpAddr, String>) {
        let Snapshot { settings, services, gateways, classes, .. } = self.snapshot;

        // Without a pool, `load_balancer` gives Services the nodes' addresses.
        let services = services.iter().filter(|_| settings.has_pool());
        let of_services: Vec<_> = services.map(|it| (it, service_claims(it, settings))).collect();
        let mut of_gateways = Vec::new();
        for gateway in gateways {
            let class =
                classes.iter().find(|class| class.name() == gateway.spec.gateway_class_name);
            of_gateways.push((gateway, gateway_need(gateway, class.map(Arc::as_ref), settings)));
        }

        // Services come first, because a Gateway counts as having every address that it names.
        let mut claims: Vec<&AddressRequest> =
            of_services.iter().flat_map(|(_, own)| own).flatten().collect();
        for (_, need) in &of_gateways {
            if let GatewayNeed::Claims(own) = need {
                claims.extend(own);
            }
        }
        let mut results = allocate(&claims, settings, reserved).into_iter();

        for (service, claims) in &of_services {
            let results = match claims {
                Ok(claims) => results.by_ref().take(claims.len()).collect(),
                Err(refusal) => vec![Err(refusal.clone())],
            };
            self.plan_service(service, &results);
        }
        for (gateway, need) in &of_gateways {
            let grant = match need {
                GatewayNeed::Shared => Some(GatewayGrant::Shared),
                GatewayNeed::Claims(claims) => {
                    let results: Vec<_> = results.by_ref().take(claims.len()).collect();
                    self.grant_to_gateway(gateway, claims, &results)
                }
            };
            self.annotate_gateway(gateway, grant);
        }
    }

    /// Warns the nodes that report an address of a Service or Gateway as their own.
    fn warn_nodes(&mut self, hosts: &[Host]) {
        for (node, host) in self.snapshot.nodes.iter().zip(hosts) {
            let taken = host.addresses.iter().filter(|address| self.users.contains_key(address));
            self.plan.notices.extend(taken.map(|address| Notice {
                regarding: reference_to(&**node),
                kind: EventType::Warning,
                reason: "AddressConflict",
                message: format!(
                    "The node reports {address}, which --load-balancer-pool has given to a Service \
                     or Gateway: check its --node-ip and --node-external-ip"
                ),
            }));
        }
    }

    /// Gives no candidates to the addresses that a restored cluster leaves to its original.
    fn hold_back(&mut self) {
        let allowed = &self.snapshot.allowed;
        self.needs.retain(|address, _| allowed.allows(*address));

        for (address, users) in self.users.iter().filter(|(address, _)| !allowed.allows(**address))
        {
            self.plan.notices.extend(users.iter().map(|user| Notice {
                regarding: user.clone(),
                kind: EventType::Warning,
                reason: "AddressNotUsable",
                message: format!(
                    "The address {address} is left to the cluster from which this one was restored, \
                     until `clusterd snapshot take-over`"
                ),
            }));
        }
    }

    fn add_user(&mut self, address: IpAddr, user: &impl Object, purpose: Purpose) -> &mut Need {
        self.users.entry(address).or_default().push(reference_to(user));
        self.needs.entry(address).or_insert(Need { purpose, local_nodes: None })
    }

    fn refuse<T: Object>(&mut self, object: &T, refusal: &Refusal) {
        if matches!(refusal, Refusal::Exhausted(_) | Refusal::TooMany) {
            let message = || format!("the {} {} has no address: {refusal}", T::KIND, object.key());
            self.plan.starved.get_or_insert_with(message);
        }

        self.plan.notices.push(Notice {
            regarding: reference_to(object),
            kind: EventType::Warning,
            reason: "AllocationFailed",
            message: format!("No address: {refusal}"),
        });
    }

    /// A Service that is refused an address of one family keeps that of the other.
    fn plan_service(&mut self, service: &Service, results: &[Result<IpAddr, Refusal>]) {
        let local_nodes = is_local(service).then(|| (self.snapshot.endpoint_nodes)(service));
        for result in results {
            match result {
                Ok(address) => {
                    let need = self.add_user(*address, service, Purpose::Service);
                    need.local_nodes = local_nodes.clone().or(need.local_nodes.take());
                }
                Err(refusal) => self.refuse(service, refusal),
            }
        }

        let addresses: Vec<String> = results.iter().flatten().map(IpAddr::to_string).collect();
        if current_ingress(service) != addresses {
            let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
            let ingress = (!ingress.is_empty()).then_some(ingress);
            let body = json!({"metadata": {"resourceVersion": service.metadata.resource_version},
                "status": {"loadBalancer": {"ingress": ingress}}});
            let target = service.target().sub("status");
            self.plan.changes.push(Change::Patch { target, kind: PatchKind::Merge, body });
        }
    }

    fn grant_to_gateway(
        &mut self,
        gateway: &Gateway,
        claims: &[AddressRequest],
        results: &[Result<IpAddr, Refusal>],
    ) -> Option<GatewayGrant> {
        let is_allocated = claims.iter().any(|claim| claim.requested.is_none());
        let addresses = results.iter().flatten().copied();
        let allocated = DualStack::first_of_each(addresses.clone()).filter(|_| is_allocated);

        // A Gateway needs all addresses that it names. If it names none, one family is enough.
        if let Some(refusal) = results.iter().find_map(|result| result.as_ref().err()) {
            self.refuse(gateway, refusal);
            if allocated.is_none() {
                return Some(GatewayGrant::Refused(refusal.to_string()));
            }
        }

        for address in addresses {
            self.add_user(address, gateway, Purpose::Ingress);
        }
        allocated.map(GatewayGrant::Address)
    }

    fn annotate_gateway(&mut self, gateway: &Gateway, grant: Option<GatewayGrant>) {
        let text = grant.as_ref().map(GatewayGrant::to_annotation);
        if gateway.annotation(GATEWAY_ANNOTATION) != text.as_deref() {
            let body = json!({"metadata": {"annotations": {GATEWAY_ANNOTATION: text}}});
            self.plan.changes.push(Change::merge(gateway, body));
        }
    }

    fn annotation(&self, host: &Host, own: &[Assignment], candidates: &Candidates<'_>) -> String {
        let realm = self.snapshot.realm;
        let mut contacts = Contacts { realm: realm.to_owned(), others: BTreeMap::new() };
        for Assignment { address, .. } in own {
            let others = candidates[address].iter().filter(|other| other.name != host.name);
            let reached_at = others.filter_map(|other| other.addresses.first().copied());
            contacts.others.insert(*address, reached_at.collect());
        }

        let cluster = stable_hash(realm);
        encode(&Assignments { cluster, addresses: own.to_vec(), contacts: Some(contacts) })
    }

    fn plan_nodes(
        &mut self,
        hosts: &[Host],
        assignments: &BTreeMap<String, Vec<Assignment>>,
        candidates: &Candidates<'_>,
    ) {
        for (node, host) in self.snapshot.nodes.iter().zip(hosts) {
            let own = assignments.get(&host.name);
            let text = own.map(|own| self.annotation(host, own, candidates));
            if node.annotation(ASSIGNMENTS_ANNOTATION) == text.as_deref() {
                continue;
            }

            // A dead node cannot withdraw its report.
            let mut annotations = json!({ASSIGNMENTS_ANNOTATION: text});
            if text.is_none() && host.health == Health::Gone {
                annotations[REPORT_ANNOTATION] = Value::Null;
            }
            let body = json!({"metadata": {"annotations": annotations}});
            self.plan.changes.push(Change::merge(&**node, body));
        }
    }

    fn plan_notices(&mut self, hosts: &[Host], mut candidates: Candidates<'_>) {
        for &address in self.needs.keys() {
            let candidates = candidates.remove(&address).unwrap_or_default();
            let fault = fault(address, &candidates);
            let owners = candidates.iter().filter(|host| host.report.owned.contains(&address));

            for regarding in self.users.remove(&address).unwrap_or_default() {
                self.plan.notices.extend(owners.clone().map(|host| Notice {
                    regarding: regarding.clone(),
                    kind: EventType::Normal,
                    reason: "AddressAnnounced",
                    message: format!("Node {} has the address {address}", host.name),
                }));
                self.plan.notices.extend(fault.iter().map(|fault| Notice {
                    regarding: regarding.clone(),
                    kind: EventType::Warning,
                    reason: "AddressNotUsable",
                    message: format!("The address {address} cannot be used: {fault}"),
                }));
            }

            // A new cluster has no Node for a moment.
            self.plan.faults.insert(address, fault.filter(|_| !hosts.is_empty()));
        }
    }
}
