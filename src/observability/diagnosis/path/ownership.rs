//! Reports the addresses that a Service does not get because another Service has them.

use k8s_openapi::api::core::v1::Service;

use super::facts::Facts;
use super::trace::Trace;
use crate::model::finding::Finding;
use crate::model::ownership::RECORD_ANNOTATION;
use crate::model::ownership::services::Frontends;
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
