//! Finds out why no controller serves a route. Whatever another controller has taken is left alone.

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use super::facts::{Facts, GATEWAY, GATEWAY_CLASS, INGRESS, INGRESS_CLASS, INGRESS_ROUTE};
use super::trace::list;
use crate::model::finding::{Finding, Severity, Subject, ctl_command};
use crate::model::ingress_classes::{Classes, class_name};
use crate::model::view::routes::RouteCondition;
use crate::object::ingress::CONTROLLER_NAME;
use crate::observability::diagnosis::inventory::{Item, split_api_version};

/// The time that a controller has to publish an address.
const ADDRESS_GRACE_SECONDS: i64 = 30;

pub(super) fn check(facts: &Facts, route: &Item) -> Option<Finding> {
    let finding = match route.kind {
        INGRESS => check_ingress(facts, route),
        INGRESS_ROUTE => None,
        GATEWAY => check_gateway(facts, route),
        _ => check_parents(facts, route),
    };
    Some(finding.or_else(|| check_refusal(facts, route))?.about(route.subject()))
}

fn check_ingress(facts: &Facts, item: &Item) -> Option<Finding> {
    if !item.route().status.load_balancer.ingress.is_empty() {
        return None;
    }

    let ingress: Ingress = item.decode()?;
    if let Some(all) = facts.inventory.list(INGRESS_CLASS, "") {
        let classes: Vec<IngressClass> = all.iter().filter_map(Item::decode).collect();
        if !Classes::new(&classes).serves(&ingress) {
            return check_class(item, class_name(&ingress), all);
        }
    }

    if let Some(event) = facts.warning(item, &["NoServingNode", "PortConflict"]).map(Item::event) {
        let finding = Finding::broken(&event.reason, "No node takes this Ingress's requests.");
        return Some(finding.evidence(&event.message).advice("Do what the event says."));
    }

    if facts.served(item).is_some() || facts.age(item) < ADDRESS_GRACE_SECONDS {
        return None;
    }
    let class = class_name(&ingress).unwrap_or("that is the default");
    let summary = format!("No controller for the class {class} has given the Ingress an address.");
    let finding = Finding::degraded("NoAddress", summary)
        .evidence("Its status has no address.")
        .advice("Check spec.ingressClassName. The built-in ingress has the class clusterd.");
    Some(finding)
}

fn check_class(ingress: &Item, wanted: Option<&str>, classes: &[Item]) -> Option<Finding> {
    let summary = match wanted {
        Some(name) if classes.iter().any(|class| class.metadata.name == name) => return None,
        Some(name) => format!("The ingress class {name} does not exist."),
        // Some controllers take Ingresses without a class.
        None if classes
            .iter()
            .any(|class| class.ingress_class().spec.controller != CONTROLLER_NAME) =>
        {
            return None;
        }
        None => "The Ingress names no ingress class, and none is the default.".to_owned(),
    };

    let finding = Finding::broken("UnknownIngressClass", summary)
        .evidence(format!("Ingress classes: {}.", list(classes.iter().map(|it| &it.metadata.name))))
        .advice("Set spec.ingressClassName to a class that exists.")
        .command(ingress.subject().command("edit"));
    Some(finding)
}

fn check_gateway(facts: &Facts, gateway: &Item) -> Option<Finding> {
    let class = &gateway.route().spec.gateway_class_name;
    if facts.inventory.get(GATEWAY_CLASS, "", class).is_absent() {
        let classes = facts.inventory.all(GATEWAY_CLASS).iter().map(|it| &it.metadata.name);
        let summary = format!("The GatewayClass {class} does not exist.");
        let finding = Finding::broken("UnknownGatewayClass", summary)
            .evidence(format!("GatewayClasses: {}.", list(classes)))
            .advice("Set spec.gatewayClassName to a class that exists.")
            .command(gateway.subject().command("edit"));
        return Some(finding);
    }

    let status = &gateway.route().status;
    let of_listeners = status.listeners.iter().map(|listener| &listener.conditions);
    of_listeners
        .chain([&status.conditions])
        .find_map(|conditions| check_conditions(facts, gateway, conditions))
}

/// Returns the Gateways that a route of Gateway API names.
pub(super) fn gateways(route: &Item) -> Vec<Subject> {
    let (group, _) = split_api_version(GATEWAY.api_version);
    let parents = route.route().spec.parent_refs.iter();

    parents
        .filter(|parent| parent.group == group && parent.kind == GATEWAY.name)
        .map(|parent| {
            let namespace = parent.namespace.as_ref().unwrap_or(&route.metadata.namespace);
            GATEWAY.subject(namespace, &parent.name)
        })
        .collect()
}

fn check_parents(facts: &Facts, route: &Item) -> Option<Finding> {
    for Subject { namespace, name, .. } in gateways(route) {
        if facts.inventory.get(GATEWAY, &namespace, &name).is_absent() {
            let summary =
                format!("The Gateway {name} does not exist in the namespace {namespace}.");
            let finding = Finding::new(severity(facts, route), "GatewayNotFound", &summary)
                .evidence(format!("spec.parentRefs names {namespace}/{name}."))
                .advice("Correct the name and the namespace in spec.parentRefs.")
                .command(ctl_command("get gateways", &namespace));
            return Some(finding);
        }
    }

    let mut parents = route.route().status.parents.iter();
    parents.find_map(|parent| check_conditions(facts, route, &parent.conditions))
}

fn check_conditions(facts: &Facts, item: &Item, conditions: &[RouteCondition]) -> Option<Finding> {
    // The later steps tell more about these, and know when a certificate is still being issued.
    let explained = ["BackendNotFound", "InvalidCertificateRef", "Invalid"];
    let is_served = facts.served(item).is_some();

    let condition = conditions.iter().find(|condition| {
        let reason = condition.reason.as_str();
        ["Accepted", "ResolvedRefs", "Programmed"].contains(&condition.name.as_str())
            && condition.status == "False"
            && condition.observed_generation == item.route().metadata.generation
            && reason != "Pending"
            && !(is_served && explained.contains(&reason))
    })?;

    let message = condition.message.trim_end_matches('.');
    let summary = format!("The {} does not work as written: {message}.", item.subject());
    let finding = Finding::new(severity(facts, item), &condition.reason, &summary)
        .evidence(format!("Its condition {} is False.", condition.name))
        .advice("Correct it, or what it refers to.");
    Some(finding)
}

/// Returns the severity of a problem with a route. A route that still leads somewhere is only degraded.
fn severity(facts: &Facts, route: &Item) -> Severity {
    let has_backends = facts.served(route).is_some_and(|it| !it.backends.is_empty());
    let is_programmed = route.condition_with("Programmed", "True").is_some();
    if has_backends || is_programmed { Severity::Degraded } else { Severity::Broken }
}

/// Returns a finding if the ingress has refused a whole route, with the reason from the route's event. No
/// event says that a problem is over, so the event counts only while the table lacks the route.
fn check_refusal(facts: &Facts, route: &Item) -> Option<Finding> {
    if facts.table.is_none() || facts.served(route).is_some() {
        return None;
    }

    // An Ingress, such as a canary, can work without rules of its own.
    let reason = if route.kind == INGRESS_ROUTE { "InvalidConfiguration" } else { "LimitExceeded" };
    let event = facts.warning(route, &[reason])?.event();
    let summary = format!("The ingress serves no rule of the {}.", route.subject());
    let finding = Finding::broken(&event.reason, summary).evidence(&event.message);
    Some(finding.advice("Correct what the event names."))
}
