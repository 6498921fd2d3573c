//! Keeps a host name on the services that serve it, until the service to which it moves can take over.
//!
//! A host name that the stack gives up stops working at once.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use crate::compose::names::object_name;
use crate::compose::record::Record;
use crate::compose::routes::MAIN_INGRESS_SUFFIX;
use crate::compose::routes::proxy::rule::Rule;
use crate::object::{Value, meta};
use crate::stacks::live::Live;
use crate::stacks::objects::{ROUTES, display_name, items, kind};

/// The host names that keep their present routes, each with the services that must serve first.
pub(in crate::stacks) type WaitingHosts = BTreeMap<String, BTreeSet<String>>;

/// Where a route sends some requests for a host name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::stacks) struct Backend {
    /// It is empty for a rule that takes any host name.
    pub host: String,
    /// The name of the Service.
    pub service: String,
    pub port: u16,
}

/// Whether an object publishes services under a host name.
pub(super) fn is_route(object: &Value) -> bool {
    matches!(kind(object), "Ingress" | "IngressRoute")
}

pub(in crate::stacks) fn port_number(port: &Value) -> Option<u16> {
    port.as_u64()?.try_into().ok()
}

fn backends<'a>(objects: impl IntoIterator<Item = &'a Value>) -> BTreeSet<Backend> {
    let mut found = BTreeSet::new();
    let mut add = |host: &str, service: &Value, port: &Value| {
        let host = host.to_owned();
        let service = meta::text(service, &["name"]).to_owned();
        found.extend(port_number(port).map(|port| Backend { host, service, port }));
    };

    for route in objects.into_iter().filter(|object| is_route(object)) {
        for rule in items(&route["spec"]["rules"]) {
            for service in
                items(&rule["http"]["paths"]).iter().map(|path| &path["backend"]["service"])
            {
                add(meta::text(rule, &["host"]), service, &service["port"]["number"]);
            }
        }

        for rule in items(&route["spec"]["routes"]) {
            let mut hosts = Rule::parse(meta::text(rule, &["match"])).hosts;
            hosts.extend(hosts.is_empty().then(String::new));
            for service in items(&rule["services"]) {
                hosts.iter().for_each(|host| add(host, service, &service["port"]));
            }
        }
    }
    found
}

/// Returns the backends of the routes among some objects, by the name of their Service.
pub(in crate::stacks) fn by_service<'a>(
    objects: impl IntoIterator<Item = &'a Value>,
) -> BTreeMap<String, Vec<Backend>> {
    let mut all = BTreeMap::<String, Vec<Backend>>::new();
    for backend in backends(objects) {
        all.entry(backend.service.clone()).or_default().push(backend);
    }
    all
}

/// Returns the rules that lead to a Service, each with its access control and other options, as text.
pub(in crate::stacks) fn rules_of(objects: &[Value], service: &str) -> BTreeSet<String> {
    let middlewares = Vec::from_iter(objects.iter().filter(|object| kind(object) == "Middleware"));
    let mut found = BTreeSet::new();

    for route in objects.iter().filter(|object| is_route(object)) {
        let mut options = route["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
        options.retain(|key, _| key.starts_with("nginx.ingress.kubernetes.io/"));

        for rule in items(&route["spec"]["rules"]) {
            let paths = items(&rule["http"]["paths"]).iter();
            let own = paths.filter(|path| path["backend"]["service"]["name"] == service);
            found.extend(own.map(|path| json!([rule["host"], path, options]).to_string()));
        }

        // Middlewares may name each other, so a rule that has any depends on all.
        for rule in items(&route["spec"]["routes"]) {
            if items(&rule["services"]).iter().any(|backend| backend["name"] == service) {
                found.insert(rule.to_string());
                if !items(&rule["middlewares"]).is_empty() {
                    found.extend(middlewares.iter().map(|object| object["spec"].to_string()));
                }
            }
        }
    }
    found
}

/// Whether a host name that has a route now gets another backend.
pub(super) fn changes_backends(record: &Record, live: &Live) -> bool {
    let before = backends(live.of_kinds(&ROUTES));
    let hosts = BTreeSet::from_iter(before.iter().map(|backend| &backend.host));
    backends(&record.objects).difference(&before).any(|backend| hosts.contains(&backend.host))
}

/// Returns the host names that have a route now, and none in the record.
pub(super) fn given_up_hosts(record: &Record, live: &Live) -> BTreeSet<String> {
    let host = |backend: Backend| backend.host;
    let mut hosts = BTreeSet::from_iter(backends(live.of_kinds(&ROUTES)).into_iter().map(host));

    let sites = record.sites.iter().map(|site| site.host.clone());
    for kept in backends(&record.objects).into_iter().map(host).chain(sites).chain([String::new()])
    {
        hosts.remove(&kept);
    }
    hosts
}

/// Returns the host names that are served now, and that get a service which they do not have yet.
pub(in crate::stacks) fn waiting_hosts(record: &Record, live: &Live) -> WaitingHosts {
    let mut present = BTreeSet::new();
    let mut served = BTreeSet::new();
    for Backend { host, service, .. } in backends(live.of_kinds(&ROUTES)) {
        if live.by_name(&format!("service/{service}")).is_some_and(|service| live.serves(service)) {
            served.insert(host.clone());
        }
        present.insert((host, service));
    }

    let names = BTreeMap::from_iter(record.services.keys().map(|name| (object_name(name), name)));
    let wanted =
        backends(&record.objects).into_iter().map(|backend| (backend.host, backend.service));
    let new = wanted.filter(|pair| !present.contains(pair));
    let new = new.filter_map(|(host, service)| Some((host, *names.get(&service)?)));

    let unrouted = record.sites.iter().filter(|site| record.unrouted.contains(&site.service));
    let unrouted = unrouted.map(|site| (site.host.clone(), &site.service));

    let mut waiting = WaitingHosts::new();
    for (host, service) in new.chain(unrouted).filter(|(host, _)| served.contains(host)) {
        waiting.entry(host).or_default().insert(service.clone());
    }
    waiting
}

/// Returns the routes to apply now, and the live routes to delete now.
pub(super) fn present_forms<'a>(
    record: &Record,
    live: &'a Live,
    waiting: &WaitingHosts,
) -> (Vec<Value>, Vec<&'a Value>) {
    let waits =
        |route: &Value| backends([route]).iter().any(|backend| waiting.contains_key(&backend.host));

    let mut applied = Vec::new();
    for route in record.objects.iter().filter(|object| is_route(object)) {
        if kind(route) == "Ingress" && meta::name(route).ends_with(MAIN_INGRESS_SUFFIX) {
            applied.push(with_waiting_rules(route, live.get(route), waiting));
        } else if !waits(route) {
            applied.push(route.clone());
        }
    }
    applied.sort_by_cached_key(|route| Reverse(specificity(route)));

    let wanted = BTreeSet::from_iter(record.objects.iter().map(display_name));
    let unwanted = live
        .of_kinds(&ROUTES)
        .filter(|route| is_route(route) && !wanted.contains(&display_name(route)));
    let mut unwanted = Vec::from_iter(unwanted.filter(|route| !waits(route)));
    unwanted.sort_by_cached_key(|route| specificity(route));
    (applied, unwanted)
}

/// Returns the length of the path of an Ingress that has only one, and zero for any other route.
///
/// A protected path must be there whenever a shorter path is, because that would take its requests.
pub(in crate::stacks) fn specificity(route: &Value) -> usize {
    let path = &route["spec"]["rules"][0]["http"]["paths"][0]["path"];
    if meta::name(route).ends_with(MAIN_INGRESS_SUFFIX) {
        return 0;
    }
    path.as_str().map_or(0, str::len)
}

/// Returns an Ingress in which the waiting host names have the backends that they have now.
fn with_waiting_rules(wanted: &Value, current: Option<&Value>, waiting: &WaitingHosts) -> Value {
    let rules = current.map_or(&[][..], |current| items(&current["spec"]["rules"]));
    let present = BTreeMap::from_iter(rules.iter().map(|rule| (meta::text(rule, &["host"]), rule)));

    let mut ingress = wanted.clone();
    for rule in ingress["spec"]["rules"].as_array_mut().into_iter().flatten() {
        let host = meta::text(rule, &["host"]);
        match present.get(host) {
            _ if !waiting.contains_key(host) => {}
            Some(present) => *rule = (*present).clone(),
            None => drop(meta::remove(rule, &["http"])),
        }
    }
    ingress
}
