//! Finds the route or the Service of a URL. Its host is never resolved.
//!
//! A route that the caller may not read gives the same answer as no route.

use http::Uri;

use super::facts::{Facts, GATEWAY, route_id};
use super::trace::{Trace, list};
use super::{admission, certificates, hosts, routes, services};
use crate::model::finding::{Finding, ctl_command};
use crate::model::request_path::{Backend, Matched, Url};
use crate::model::view::network::{BalancerAddress, ServiceBody};
use crate::object::ingress::{HTTP_PORT, HTTPS_PORT};
use crate::object::status::{Result, Status};
use crate::observability::diagnosis::inventory::{Item, Kind, Lookup};

const URL_BYTES_MAX: usize = 2048;

pub(super) fn parse(text: &str) -> Result<Url> {
    // The text is not quoted, because it may contain a password.
    try_parse(text.trim()).ok_or_else(|| {
        Status::bad_request("invalid URL: write it like https://shop.example.com/cart")
    })
}

fn try_parse(text: &str) -> Option<Url> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    let is_https = scheme.eq_ignore_ascii_case("https");
    if text.len() > URL_BYTES_MAX || !(is_https || scheme.eq_ignore_ascii_case("http")) {
        return None;
    }

    let uri: Uri = format!("http://{rest}").parse().ok()?;
    let host = uri.host().filter(|host| !host.is_empty())?;
    let default_port = if is_https { HTTPS_PORT } else { HTTP_PORT };
    let has_port = !uri.authority()?.as_str().ends_with(host);

    Some(Url {
        is_https,
        host: host.trim_end_matches('.').to_ascii_lowercase(),
        port: if has_port { uri.port_u16()? } else { default_port },
        path: uri.path().to_owned(),
        query: uri.query().map(str::to_owned),
    })
}

pub(super) fn follow(facts: &Facts, url: &Url, trace: &mut Trace) {
    if !facts.routes().any(|it| names_host(it, url)) && follow_internal(facts, url, trace) {
        return;
    }
    if let Some(wanted) = named_service(facts, url) {
        return follow_service(facts, &wanted, trace);
    }

    // Routes for the host that are not in the table, such as one with a wrong class.
    let unserved = facts.routes().filter(|it| facts.served(it).is_none() && names_host(it, url));
    let matched = facts.table.as_ref().and_then(|table| table.matched.as_ref());
    let route = matched.and_then(|it| facts.routes().find(|route| route_id(route) == it.served.id));

    if route.is_none_or(|route| !names_host(route, url)) {
        unserved.for_each(|route| routes::follow(facts, route, trace));
    }
    if let Some((route, matched)) = route.zip(matched) {
        follow_match(facts, url, route, matched, trace);
    } else if trace.steps.is_empty() {
        explain_no_match(facts, url, trace);
    }
}

/// Follows a pod's address or name, or a Service's short name. Returns false for any other host.
fn follow_internal(facts: &Facts, url: &Url, trace: &mut Trace) -> bool {
    if hosts::node(facts, url).is_some() {
        return false;
    }

    let mut named =
        facts.inventory.all(Kind::SERVICE).iter().filter(|it| it.metadata.name == url.host);
    if let Some(service) = named.next() {
        let host = format!("{}.{}.svc", url.host, service.metadata.namespace);
        let detail =
            format!("A short name works only in its Service's namespace. Elsewhere, write {host}.");
        if named.next().is_some() {
            trace.skip(
                hosts::STEP,
                format!("Several Services have this name. Write it like {host}."),
            );
        } else if let Some(wanted) = named_service(facts, &Url { host, ..url.clone() }) {
            trace.pass(hosts::STEP, service, detail);
            follow_service(facts, &wanted, trace);
        }
        return true;
    }

    if let Some(finding) = hosts::pod_name(facts, url) {
        trace.fail(hosts::STEP, finding);
        return true;
    }
    hosts::follow_pod_address(facts, url, trace)
}

/// Recognizes a Service's name in the cluster's DNS, and its addresses.
fn named_service(facts: &Facts, url: &Url) -> Option<Backend> {
    let mut wanted =
        Backend { port: url.port.to_string(), protocol: "TCP".to_owned(), ..Backend::default() };

    let host = url.host.strip_suffix(&format!(".{}", facts.network.domain)).unwrap_or(&url.host);
    if let Some(rest) = host.strip_suffix(".svc") {
        let mut labels = rest.rsplit('.');
        labels.next()?.clone_into(&mut wanted.namespace);
        labels.next()?.clone_into(&mut wanted.service);
        return Some(wanted);
    }

    // `shop.dev` is a route's host rather than a Service in the namespace `dev`.
    let short_name = host.split_once('.').filter(|_| !facts.routes().any(|it| names_host(it, url)));
    let address = host.trim_matches(['[', ']']);
    let service = facts.inventory.all(Kind::SERVICE).iter().find(|service| {
        let ServiceBody { spec, status, .. } = service.service();
        let has_port = spec.ports.iter().any(|port| port.port == url.port);

        short_name == Some((service.metadata.name.as_str(), service.metadata.namespace.as_str()))
            || spec.cluster_ips.iter().any(|own| own == address)
            || (has_port && status.load_balancer.ingress.iter().any(|own| own.ip == address))
            || (has_port && spec.external_ips.iter().any(|own| own == address))
    })?;

    let metadata = &service.metadata;
    Some(Backend {
        namespace: metadata.namespace.clone(),
        service: metadata.name.clone(),
        ..wanted
    })
}

fn follow_service(facts: &Facts, wanted: &Backend, trace: &mut Trace) {
    let Backend { namespace, service: name, .. } = wanted;
    match facts.inventory.get(Kind::SERVICE, namespace, name) {
        Lookup::Found(service) => services::follow_port(facts, service, None, wanted, trace),
        Lookup::Absent => trace.fail(services::STEP, services::not_found(facts, namespace, name)),
        Lookup::Unknown => {
            trace.skip(services::STEP, "You may not list that namespace's Services.")
        }
    }
}

/// Whether a route's own text has the host. This only selects the objects that are worth a look.
fn names_host(route: &Item, url: &Url) -> bool {
    let spec = &route.route().spec;
    let of_rules = spec.rules.iter().map(|rule| &rule.host);
    let of_tls = spec.tls.iter().flat_map(|tls| &tls.hosts);
    let mut hosts = of_rules.chain(&spec.hostnames).chain(of_tls);
    let parent = url.host.split_once('.').map_or("", |(_, parent)| parent);
    let quoted = format!("`{}`", url.host);

    hosts.any(|host| *host == url.host || host.strip_prefix("*.") == Some(parent))
        || spec.routes.iter().any(|rule| rule.expression.contains(&quoted))
}

fn follow_match(facts: &Facts, url: &Url, route: &Item, matched: &Matched, trace: &mut Trace) {
    routes::check(facts, route, Some(&matched.served), trace);
    state_addresses(facts, url, route, trace);

    match matched.has_valid_certificate {
        Some(true) => {
            let detail = format!("It is for {}, and has not expired.", url.host);
            trace.pass(certificates::STEP, route, detail);
        }
        Some(false) => explain_certificate(facts, url, route, trace),
        None => {}
    }
    routes::follow_backends(facts, route, &matched.served, matched.served.rules.first(), trace);
}

/// Says where the URL's name must lead, which only the client can check.
fn state_addresses(facts: &Facts, url: &Url, route: &Item, trace: &mut Trace) {
    let balanced = route.route().status.load_balancer.ingress.iter();
    let mut addresses: Vec<&str> = balanced.filter_map(BalancerAddress::ip_or_hostname).collect();
    for parent in admission::gateways(route) {
        let gateway = facts.inventory.get(GATEWAY, &parent.namespace, &parent.name).found();
        let entries = gateway.into_iter().flat_map(|gateway| &gateway.route().status.addresses);
        addresses.extend(entries.map(|address| address.value.as_str()));
    }
    if addresses.is_empty() || hosts::address(url).is_some() {
        return;
    }

    let detail = format!(
        "The route is at {}. DNS or your hosts file must lead {} there (not looked up).",
        list(addresses),
        url.host
    );
    trace.pass("Address", route, detail);
}

fn explain_certificate(facts: &Facts, url: &Url, route: &Item, trace: &mut Trace) {
    // A certificate without a host is offered for all, but is meant only for its own route.
    let gateways = admission::gateways(route);
    let others =
        facts.routes().filter(|it| names_host(it, url) || gateways.contains(&it.subject()));

    for item in std::iter::once(route).chain(others) {
        let mut offers = facts.served(item).into_iter().flat_map(|it| &it.certificates);
        if let Some(offer) = offers.find(|offer| offer.fault.is_some()) {
            return certificates::check(facts, item, std::slice::from_ref(offer), trace);
        }
    }

    let advice = if hosts::address(url).is_some() {
        hosts::NAME_ADVICE
    } else {
        "Name the host and a Secret in the TLS settings of the route or of its Gateway."
    };
    let summary = format!("The ingress has no valid certificate for {}.", url.host);
    let finding = Finding::degraded("NoCertificate", summary)
        .evidence("Browsers warn about the site, unless a proxy in front has a certificate.")
        .advice(advice);
    trace.fail(certificates::STEP, finding.about(route.subject()));
}

fn explain_no_match(facts: &Facts, url: &Url, trace: &mut Trace) {
    if hosts::follow_node_port(facts, url, trace) {
        return;
    }
    if facts.table.is_none() && facts.routes().next().is_some() {
        return trace.skip(routes::STEP, routes::NO_TABLE);
    }

    let Url { host, path, port, .. } = url;
    let routes =
        if facts.sees_all_routes() { "HTTP route" } else { "HTTP route that you may read" };
    let closest = facts
        .routes()
        .filter_map(|route| Some((route, facts.served(route)?)))
        .filter(|(_, served)| !served.rules.is_empty())
        .min_by_key(|(route, served)| (!names_host(route, url), served.conflict.is_none()));

    let Some((route, served)) = closest else {
        let listing = if facts.sees_all_routes() { "get ingresses -A" } else { "get ingresses" };
        let finding = Finding::broken("NoRoute", format!("No {routes} has the host {host}."))
            .evidence("Nor is it a Service, pod or node that you may list.")
            .evidence(routes::ingress_hosts(facts))
            .advice("Add the host to an Ingress. For a Service, write http://NAME.NAMESPACE.svc.")
            .command(ctl_command(listing, ""));
        return trace.fail(routes::STEP, hosts::unmatched_address(facts, url).unwrap_or(finding));
    };

    // A route for all hosts does not show that the URL was meant for the ingress.
    if !served.ports.contains(port)
        && let Some(finding) = hosts::unmatched_address(facts, url)
    {
        return trace.fail(routes::STEP, finding);
    }

    let finding = routes::check_conflict(facts, served).unwrap_or_else(|| {
        let summary = format!("No {routes} matches a plain GET of {host}{path} on port {port}.");
        Finding::broken("NoMatchingPath", summary)
            .evidence(format!("The {} has {}.", route.subject(), list(&served.rules)))
            .evidence(routes::last_warning(facts, route))
            .advice("Add the path, or check the rules' path types, ports and conditions.")
    });
    trace.fail(routes::STEP, finding.about(route.subject()));
}
