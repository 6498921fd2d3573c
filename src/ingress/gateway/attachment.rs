//! Attaches a route to the listeners of its parent Gateways, and computes the hostnames that it serves.

use super::caches::Caches;
use super::conditions::Problem;
use super::gateways::{Gateways, ResolvedGateway, ResolvedListener};
use super::resources::{Reference, RouteKind, RouteObject};
use crate::reconcile::{Object, ObjectKey};

/// The outcome of one parent reference to one of our Gateways.
pub(super) struct Attachment<'a> {
    pub(super) parent: &'a Reference,
    pub(super) key: &'a ObjectKey,
    pub(super) gateway: &'a ResolvedGateway,
    /// At least one listener, or why the route is not accepted.
    pub(super) listeners: Result<Vec<&'a ResolvedListener>, Problem>,
}

/// Returns an attachment for each parent reference that names one of our Gateways.
pub(super) fn attach_route<'a>(
    caches: &Caches,
    gateways: &'a Gateways,
    kind: RouteKind,
    route: &'a RouteObject,
) -> Vec<Attachment<'a>> {
    let namespace = caches.namespaces.get("", route.namespace());

    let mut attachments = Vec::new();
    for parent in route.spec.gateway_refs() {
        let key = parent.target_key(route.namespace());
        let Some((key, gateway)) = gateways.get_key_value(&key) else { continue };

        let allows_namespace =
            |listener: &ResolvedListener| match (&listener.namespaces, &namespace) {
                (None, _) => key.namespace == route.namespace(),
                (Some(selector), Some(own)) => {
                    selector.matches_labels(own.metadata.labels.as_ref())
                }
                (Some(selector), None) => selector.is_everything(),
            };

        let listeners = select_listeners(gateway, parent, kind, route, &allows_namespace);
        attachments.push(Attachment { parent, key, gateway, listeners });
    }
    attachments
}

fn select_listeners<'a>(
    gateway: &'a ResolvedGateway,
    parent: &Reference,
    kind: RouteKind,
    route: &RouteObject,
    allows_namespace: &dyn Fn(&ResolvedListener) -> bool,
) -> Result<Vec<&'a ResolvedListener>, Problem> {
    if let Some(problem) = &gateway.rejection {
        let message = format!("the Gateway is not accepted: {}", problem.message);
        return Err(Problem::new("NotAllowedByListeners", message));
    }

    let mut listeners: Vec<_> = gateway.listeners.iter().collect();
    let mut keep =
        |test: &dyn Fn(&ResolvedListener) -> bool, reason: &'static str, message: &str| {
            listeners.retain(|listener| test(listener));
            if listeners.is_empty() { Err(Problem::new(reason, message)) } else { Ok(()) }
        };

    let is_named = |listener: &ResolvedListener| {
        parent.section_name.as_ref().is_none_or(|name| *name == listener.name)
            && parent.port.is_none_or(|port| port == listener.port)
    };
    keep(&is_named, "NoMatchingParent", "the Gateway has no listener with this name and port")?;
    keep(
        &|listener| listener.rejection.is_none(),
        "NotAllowedByListeners",
        "no matching listener is accepted; see the Gateway's status",
    )?;
    keep(
        &|listener| listener.kinds.contains(&kind) && allows_namespace(listener),
        "NotAllowedByListeners",
        "the allowedRoutes of no matching listener include this route's kind and namespace",
    )?;
    keep(
        &|listener| !intersect_hostnames(&listener.hostname, &route.spec.hostnames).is_empty(),
        "NoMatchingListenerHostname",
        "no listener's hostname matches a hostname of the route",
    )?;
    Ok(listeners)
}

/// Whether every host that matches `specific` also matches `general`. "" matches all hosts.
fn covers(general: &str, specific: &str) -> bool {
    match general.strip_prefix('*') {
        Some(suffix) => specific.ends_with(suffix),
        None => general.is_empty() || general == specific,
    }
}

fn intersect_hostnames<'a>(listener: &'a str, route: &'a [String]) -> Vec<&'a str> {
    if route.is_empty() {
        return vec![listener];
    }
    let narrower = |hostname: &'a String| match covers(listener, hostname) {
        true => Some(hostname.as_str()),
        false => covers(hostname, listener).then_some(listener),
    };
    route.iter().filter_map(narrower).collect()
}

/// Returns the hostnames that a route serves through a listener, each with the hostnames to exclude
/// from it. A request belongs to the most specific listener of its Gateway, even if that has no route.
pub(super) fn served_hostnames<'a>(
    gateway: &'a ResolvedGateway,
    listener: &'a ResolvedListener,
    route: &'a RouteObject,
) -> Vec<(&'a str, Vec<&'a str>)> {
    let is_more_specific = |other: &&ResolvedListener| {
        other.rejection.is_none()
            && other.socket() == listener.socket()
            && other.hostname != listener.hostname
            && covers(&listener.hostname, &other.hostname)
    };
    let others = gateway.listeners.iter().filter(is_more_specific);
    let others: Vec<&str> = others.map(|other| other.hostname.as_str()).collect();

    let mut served = Vec::new();
    for hostname in intersect_hostnames(&listener.hostname, &route.spec.hostnames) {
        if !others.iter().any(|other| covers(other, hostname)) {
            let excluded = others.iter().copied().filter(|other| covers(hostname, other));
            served.push((hostname, excluded.collect()));
        }
    }
    served
}
