//! Reports the addresses that a Service does not get because another Service has them, and the other
//! namespaces that serve paths on a route's host.

use k8s_openapi::api::core::v1::Service;

use super::facts::Facts;
use super::trace::Trace;
use crate::model::finding::Finding;
use crate::model::ownership::RECORD_ANNOTATION;
use crate::model::ownership::services::Frontends;
use crate::model::ownership::sharing::SHARED_WITH;
use crate::model::request_path::{Guest, Served};
use crate::observability::diagnosis::inventory::Item;

/// Fails a step if the nodes do not serve a Service at one of its addresses.
pub(super) fn check_withheld(facts: &Facts, service: &Item, trace: &mut Trace) {
    if !service.mentions(RECORD_ANNOTATION) {
        return;
    }
    let withheld =
        service.decode::<Service>().and_then(|typed| Frontends::of(&typed).first_withheld());
    let Some(withheld) = withheld else { return };

    let finding =
        Finding::degraded("AddressWithheld", format!("The Service is not served at {withheld}."))
            .evidence(facts.warning_text(service, &["AddressConflict"]))
            .advice("The hosts or another namespace had that first. Use another address or port.")
            .command(service.subject().command("edit"));
    trace.fail("External address", finding.about(service.subject()));
}

/// Returns a hint if another namespace has added a path to one of a route's hosts.
pub(super) fn guest(facts: &Facts, route: &Item, served: Option<&Served>) -> Option<Finding> {
    let Guest { id, rule } = served?.guest.as_ref()?;

    let summary = format!("Another namespace serves {rule}, and gets this site's cookies.");
    let mut finding = Finding::risk("HostJoined", summary).advice(format!(
        "If that is intended, list that namespace in the annotation {SHARED_WITH}. Otherwise have its \
         route deleted, and that namespace confined."
    ));
    if facts.sees_all_routes() {
        finding = finding.evidence(format!("It is the {} {}/{}.", id.kind, id.namespace, id.name));
    }
    Some(finding.about(route.subject()))
}
