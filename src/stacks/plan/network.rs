//! Gives Services and policies a form that suits both the version that serves and its successor.
//!
//! A Service has the ports and names of both versions. If a route or a published port moves to another
//! container port, the Service sends its requests to the former port of the old pods. So the route can move
//! at once, and nothing has to happen at the moment when the new version takes over.
//!
//! A policy admits what either version needs. A new one waits until the old version is gone.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::routes::{self, Backend};
use crate::compose::names::label_value;
use crate::compose::record::Record;
use crate::model::stack::kind::{Phase, ServiceProgress};
use crate::object::annotations::{
    DNS_ALIASES, DNS_ALIASES_MAX, FORMER_PORTS, FORMER_PORTS_MAX, FormerPort, NAMED_NETWORKS,
    OWN_NETWORKS, PLACEHOLDER_PORT, former_ports,
};
use crate::object::well_known::label::{POD_TEMPLATE_HASH, REVISION_HASH};
use crate::object::{Value, meta};
use crate::reconcile::Object;
use crate::stacks::live::Live;
use crate::stacks::objects::{ROUTES, annotation, items, kind, service_label, set_annotation};

const PUBLISHES_ALL: &str = "publishNotReadyAddresses";

/// A change of the container port behind a route or a published port.
struct Move {
    from: u16,
    to: u16,
}

pub(super) struct Transition<'a> {
    live: &'a Live,
    /// The labels of the services whose present pods will all be replaced.
    outgoing: BTreeSet<String>,
    /// The routes' backends now and afterwards, by the name of their Service.
    routed_before: BTreeMap<String, Vec<Backend>>,
    routed_after: BTreeMap<String, Vec<Backend>>,
}

impl<'a> Transition<'a> {
    pub(super) fn new(
        record: &Record,
        live: &'a Live,
        services: &BTreeMap<String, ServiceProgress>,
    ) -> Self {
        let outgoing = services
            .iter()
            .filter(|(_, progress)| progress.is_changed && progress.phase == Phase::Waiting);
        Self {
            live,
            outgoing: outgoing.map(|(name, _)| label_value(name)).collect(),
            routed_before: routes::by_service(live.of_kinds(&ROUTES)),
            routed_after: routes::by_service(&record.objects),
        }
    }

    /// Returns the form in which an object is applied now, or `None` if it must wait.
    pub(super) fn form_of(&self, wanted: &Value) -> Option<Value> {
        let has_pods = !self.live.pods_of(wanted).is_empty();
        match (kind(wanted), self.live.get(wanted)) {
            ("Service", Some(current)) if has_pods => Some(self.widened_service(wanted, current)),
            ("NetworkPolicy", current) if has_pods => Some(widened_policy(wanted, current?)),
            _ => Some(wanted.clone()),
        }
    }

    fn widened_service(&self, wanted: &Value, current: &Value) -> Value {
        let mut service = wanted.clone();
        let mut ports = items(&wanted["spec"]["ports"]).to_vec();
        let numbers = BTreeSet::from_iter(ports.iter().map(entrance));
        let names = BTreeSet::from_iter(ports.iter().map(|port| port["name"].to_string()));

        for port in items(&current["spec"]["ports"]) {
            let is_taken =
                numbers.contains(&entrance(port)) || names.contains(&port["name"].to_string());
            if !is_taken && port["port"] != PLACEHOLDER_PORT {
                let mut port = port.clone();
                meta::remove(&mut port, &["nodePort"]);
                ports.push(port);
            }
        }
        if !ports.is_empty() {
            service["spec"]["ports"] = ports.into();
        }

        // A failed version that is still on trial must not get requests because its successor stops first.
        if current["spec"][PUBLISHES_ALL] != true {
            meta::remove(&mut service, &["spec", PUBLISHES_ALL]);
        }

        let aliases =
            [wanted, current].map(|object| annotation(object, DNS_ALIASES).split_terminator(','));
        let aliases = Vec::from_iter(BTreeSet::from_iter(aliases.into_iter().flatten()));
        if (1..=DNS_ALIASES_MAX).contains(&aliases.len()) {
            set_annotation(&mut service, DNS_ALIASES, Some(&aliases.join(",")));
        }

        let former = self.former_ports(wanted, current);
        set_annotation(
            &mut service,
            FORMER_PORTS,
            Some(former.as_str()).filter(|text| !text.is_empty()),
        );
        service
    }

    /// An earlier deployment that has failed may have left entries. They stay as long as their pods do.
    fn former_ports(&self, wanted: &Value, current: &Value) -> String {
        let pods = self.live.pods_of(wanted).into_iter();
        let revisions =
            pods.filter_map(|pod| pod.label(POD_TEMPLATE_HASH).or(pod.label(REVISION_HASH)));
        let revisions = BTreeSet::from_iter(revisions);

        let earlier = former_ports(annotation(current, FORMER_PORTS))
            .filter(|entry| revisions.contains(entry.revision));
        let earlier =
            BTreeMap::from_iter(earlier.map(|entry| ((entry.revision, entry.target), entry.port)));
        let mut entries = earlier.clone();

        if self.outgoing.contains(service_label(wanted)) {
            for Move { from, to } in self.moves(wanted, current).into_iter().take(FORMER_PORTS_MAX)
            {
                for revision in revisions.iter().copied() {
                    entries.insert(
                        (revision, to),
                        earlier.get(&(revision, from)).copied().unwrap_or(from),
                    );
                }
            }
        }

        let entries = entries.into_iter().map(|((revision, target), port)| FormerPort {
            revision,
            target,
            port,
        });
        let entries = entries.filter(|entry| entry.port != entry.target).take(FORMER_PORTS_MAX);
        Vec::from_iter(entries.map(|entry| entry.to_string())).join(",")
    }

    fn moves(&self, wanted: &Value, current: &Value) -> Vec<Move> {
        let is_published = wanted["spec"]["type"].is_string();
        let targets = |service: &Value, routed: &BTreeMap<String, Vec<Backend>>| {
            let mut by_entrance = BTreeMap::<String, BTreeSet<u16>>::new();
            for backend in routed.get(meta::name(service)).into_iter().flatten() {
                by_entrance.entry(backend.host.clone()).or_default().insert(backend.port);
            }

            let ports = items(&service["spec"]["ports"]).iter();
            for port in ports.filter(|port| is_published && port["protocol"] == "TCP") {
                by_entrance
                    .entry(entrance(port))
                    .or_default()
                    .extend(routes::port_number(&port["targetPort"]));
            }
            by_entrance
        };
        let before = targets(current, &self.routed_before);
        let after = targets(wanted, &self.routed_after);

        // The old pods must keep a port at which they already get requests.
        let in_use = BTreeSet::from_iter(before.values().flatten());
        let mut moves = Vec::new();
        for (entrance, new) in &after {
            let Some(old) = before.get(entrance) else { continue };
            let added = new.iter().filter(|port| !in_use.contains(port));
            moves.extend(old.difference(new).zip(added).map(|(&from, &to)| Move { from, to }));
        }
        moves
    }
}

fn entrance(port: &Value) -> String {
    format!("{} {}", port["port"], port["protocol"])
}

fn widened_policy(wanted: &Value, current: &Value) -> Value {
    let mut policy = wanted.clone();
    let mut types = Vec::new();

    for (name, field) in [("Ingress", "ingress"), ("Egress", "egress")] {
        meta::remove(&mut policy, &["spec", field]);
        if [wanted, current]
            .iter()
            .any(|form| !items(&form["spec"]["policyTypes"]).contains(&json!(name)))
        {
            continue;
        }

        let mut rules = items(&wanted["spec"][field]).to_vec();
        let earlier = items(&current["spec"][field]).iter();
        rules.extend(earlier.filter(|rule| !items(&wanted["spec"][field]).contains(rule)).cloned());
        if !rules.is_empty() {
            policy["spec"][field] = rules.into();
        }
        types.push(name);
    }

    for key in [OWN_NETWORKS, NAMED_NETWORKS] {
        let names = [wanted, current].map(|form| annotation(form, key).split_terminator(','));
        let names = Vec::from_iter(BTreeSet::from_iter(names.into_iter().flatten()));
        set_annotation(&mut policy, key, Some(&names.join(",")));
    }

    policy["spec"]["policyTypes"] = json!(types);
    policy
}

/// Whether a Service or policy still has to get its final form.
pub(super) fn is_transitional(wanted: &Value, live: &Live) -> bool {
    let port_count = |service: &Value| items(&service["spec"]["ports"]).len();
    match (kind(wanted), live.get(wanted)) {
        ("Service", Some(current)) => {
            port_count(current) != port_count(wanted)
                || current["spec"][PUBLISHES_ALL] != wanted["spec"][PUBLISHES_ALL]
                || [DNS_ALIASES, FORMER_PORTS]
                    .iter()
                    .any(|key| annotation(current, key) != annotation(wanted, key))
        }
        ("NetworkPolicy", current) => current.is_none_or(|current| {
            current["spec"] != wanted["spec"]
                || [OWN_NETWORKS, NAMED_NETWORKS]
                    .iter()
                    .any(|key| annotation(current, key) != annotation(wanted, key))
        }),
        _ => false,
    }
}
