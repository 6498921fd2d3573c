//! The risks that come from a namespace's users, such as limits that are not enforced.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use super::objects::{BINDING, CLUSTER_BINDING, LIMIT_RANGE, QUOTA, binds_people, is_confined};
use crate::model::confinement_rules::{
    LIMITED_RESOURCES, LIMITS_NAME, binds_all_accounts, forbidden_in, forbids_privileged_pods,
    has_external_ips, namespace_of_accounts,
};
use crate::model::network_policy::DISABLED_SLICE;
use crate::model::ownership::sharing::{ANY_HOST, HostCheck, Trespass};
use crate::model::risk::{Observation, Risk};
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label::POD_SECURITY;
use crate::object::{Map, pod_security};
use crate::observability::diagnosis::inventory::{Inventory, Item, Kind};
use crate::observability::diagnosis::path::facts::{HTTP_ROUTE, INGRESS, INGRESS_ROUTE};
use crate::stdx::encoding::text::shell_word;

const SERVER_ALIAS: &str = "nginx.ingress.kubernetes.io/server-alias";

/// A route of any kind, as far as the rule for host names reads it.
struct NamedRoute {
    metadata: ObjectMeta,
    hosts: BTreeSet<String>,
}

pub(super) fn assess(inventory: &Inventory) -> Vec<Observation> {
    let mut seen = Vec::new();
    let mut routes = None;
    for namespace in inventory.all(Kind::NAMESPACE) {
        let name = &namespace.metadata.name;
        let gaps = if is_confined(namespace) {
            let routes = routes.get_or_insert_with(|| named_routes(inventory));
            gaps_in_confinement(namespace, inventory, routes)
        } else if has_tenant(name, inventory) {
            vec![what_is_open(namespace, inventory)]
        } else {
            continue;
        };

        let command = format!("clusterd ctl access confine {}", shell_word(name));
        seen.extend(gaps.into_iter().map(|gap| Observation {
            place: name.clone(),
            command: Some(command.clone()),
            ..Risk::UnconfinedTenant.seen(gap)
        }));
    }

    seen.extend(accounts_with_outside_rights(inventory));
    seen
}

/// Finds the bindings that give a confined namespace's ServiceAccounts, and so its users, rights elsewhere.
fn accounts_with_outside_rights(inventory: &Inventory) -> Vec<Observation> {
    let mut seen = Vec::new();
    for binding in inventory.all(BINDING).iter().chain(inventory.all(CLUSTER_BINDING)) {
        let subjects = binding.binding().subjects.iter();
        let namespaces = subjects.filter_map(|subject| {
            namespace_of_accounts(
                &subject.kind,
                &subject.name,
                subject.namespace.as_deref().unwrap_or(""),
            )
        });
        let mut names = BTreeSet::from_iter(namespaces);

        let view = binding.binding();
        let mut subjects = view.subjects.iter();
        if subjects
            .any(|subject| binds_all_accounts(&subject.kind, &subject.name, &view.role_ref.name))
        {
            names.extend(
                inventory.all(Kind::NAMESPACE).iter().map(|all| all.metadata.name.as_str()),
            );
        }

        for name in names {
            let namespace = inventory.get(Kind::NAMESPACE, "", name).found();
            if name != binding.metadata.namespace && namespace.is_some_and(is_confined) {
                let gap =
                    format!("its accounts have rights outside it, from {}", binding.subject());
                seen.push(Observation {
                    place: name.to_owned(),
                    ..Risk::UnconfinedTenant.seen(gap)
                });
            }
        }
    }
    seen
}

/// Whether a namespace has a tenant, which is a person who has been given a role there that may write.
fn has_tenant(namespace: &str, inventory: &Inventory) -> bool {
    let mut bindings = inventory.list(BINDING, namespace).unwrap_or_default().iter();

    !namespace.starts_with("kube-")
        && bindings
            .any(|binding| binding.binding().role_ref.name != "view" && binds_people(binding))
}

/// Says what the users of a namespace without confinement can do. A NetworkPolicy in their own namespace does
/// not count, because they can override it.
fn what_is_open(namespace: &Item, inventory: &Inventory) -> String {
    let mut open = vec!["reach other namespaces", "use system priority classes"];

    let level = namespace.metadata.labels.get(POD_SECURITY);
    if !level.is_some_and(|level| forbids_privileged_pods(level)) {
        open.push("run privileged pods");
    }
    if inventory.list(QUOTA, &namespace.metadata.name).is_some_and(<[Item]>::is_empty) {
        open.push("exhaust a host");
    }
    format!("its users can {}", open.join(", "))
}

/// Returns what is missing from a confinement, and what has been there since before it.
fn gaps_in_confinement(
    namespace: &Item,
    inventory: &Inventory,
    routes: &[NamedRoute],
) -> Vec<String> {
    let name = &namespace.metadata.name;
    let listed = |kind| inventory.list(kind, name).unwrap_or_default().iter();
    let mut gaps = Vec::new();

    for kind in [QUOTA, LIMIT_RANGE] {
        if inventory.get(kind, name, LIMITS_NAME).is_absent() {
            gaps.push(format!("the {} {LIMITS_NAME} is missing", kind.name));
        }
    }

    if let Some(quota) = inventory.get(QUOTA, name, LIMITS_NAME).found() {
        let hard = &quota.quota().spec.hard;
        let unlimited =
            LIMITED_RESOURCES.into_iter().find(|resource| !hard.contains_key(*resource));
        gaps.extend(unlimited.map(|resource| format!("the quota does not limit {resource}")));
    }

    if inventory.get(Kind::ENDPOINT_SLICE, SYSTEM_NAMESPACE, DISABLED_SLICE).found().is_some() {
        gaps.push("connections are not limited, because of --disable network-policy".to_owned());
    }

    let labels = namespace.metadata.labels.iter();
    let labels: Map = labels.map(|(key, value)| (key.clone(), value.as_str().into())).collect();
    let running =
        listed(Kind::POD).filter(|pod| !["Succeeded", "Failed"].contains(&&*pod.status.phase));
    gaps.extend(running.filter_map(|pod| gap_in_pod(pod, &labels)));

    let services =
        listed(Kind::SERVICE).filter(|service| service.with_json(has_external_ips) == Some(true));
    gaps.extend(services.map(|service| format!("the {} has externalIPs", service.subject())));

    gaps.extend(check_hosts(name, routes).err().map(|trespass| match trespass {
        Trespass::NoHost => "a route has no full host name".to_owned(),
        Trespass::ForeignHost(host) => format!("a route is on {host}, which another namespace has"),
    }));
    gaps
}

/// Says what a pod has that its namespace's confinement forbids.
fn gap_in_pod(pod: &Item, namespace_labels: &Map) -> Option<String> {
    pod.with_json(|json| {
        if pod_security::enforce(Some(namespace_labels), json).is_err() {
            return Some(format!("the {} exceeds the Pod Security level", pod.subject()));
        }
        forbidden_in(json).map(|forbidden| format!("the {} has {forbidden}", pod.subject()))
    })?
}

fn check_hosts(namespace: &str, routes: &[NamedRoute]) -> Result<(), Trespass> {
    let own = routes.iter().filter(|route| route.metadata.namespace.as_deref() == Some(namespace));
    let mut check = HostCheck::new(namespace, own.flat_map(|route| route.hosts.clone()).collect())?;

    routes.iter().for_each(|route| check.add_route(&route.metadata, &route.hosts));
    check.finish()
}

fn named_routes(inventory: &Inventory) -> Vec<NamedRoute> {
    let all = [INGRESS, HTTP_ROUTE, INGRESS_ROUTE].into_iter().flat_map(|kind| inventory.all(kind));
    all.map(|route| NamedRoute { metadata: metadata_of(route), hosts: hosts_of(route) }).collect()
}

fn metadata_of(route: &Item) -> ObjectMeta {
    let metadata = route.with_json(|json| ObjectMeta::deserialize(&json["metadata"]).ok());
    metadata.flatten().unwrap_or_default()
}

fn hosts_of(route: &Item) -> BTreeSet<String> {
    let spec = &route.route().spec;
    let mut hosts = Vec::from_iter(spec.hostnames.iter().map(String::as_str));

    if route.kind == INGRESS {
        hosts.extend(spec.rules.iter().map(|rule| rule.host.as_str()));
        hosts.extend(spec.default_backend.is_some().then_some(""));
        hosts.extend(spec.tls.iter().flat_map(|tls| &tls.hosts).map(String::as_str));

        let aliases = route.annotation(SERVER_ALIAS).unwrap_or("");
        hosts.extend(aliases.split([',', ' ']).filter(|alias| !alias.is_empty()));
    }

    for rule in &spec.routes {
        hosts.extend(hosts_in_rule(&rule.expression));
    }

    hosts.extend(hosts.is_empty().then_some(""));
    let named = hosts.into_iter().map(|host| if host.is_empty() { ANY_HOST } else { host });
    named.map(str::to_ascii_lowercase).collect()
}

/// Returns the hosts in a rule of an IngressRoute, and "" for each outermost alternative that names none.
fn hosts_in_rule(rule: &str) -> Vec<&str> {
    let mut depth = 0;
    let alternatives = rule.split(|character| {
        depth += i32::from(character == '(') - i32::from(character == ')');
        character == '|' && depth == 0
    });

    let mut hosts = Vec::new();
    for alternative in alternatives.filter(|alternative| !alternative.is_empty()) {
        let calls =
            ["Host(", "HostHeader("].into_iter().flat_map(|name| alternative.split(name).skip(1));
        let named = Vec::from_iter(calls.filter_map(|call| call.split(['`', '"']).nth(1)));
        hosts.extend(named.is_empty().then_some(""));
        hosts.extend(named);
    }
    hosts
}
