//! The production checklist: what works today, but would not survive a failure.
//!
//! Each risk is one finding, however many hosts or objects have it. A risk is reported only if what the
//! caller may read shows that it applies. A host that was not examined is listed as not checked.

mod hosts;
mod images;
mod objects;
mod restores;
mod stacks;
mod stray_data;
mod tenants;
#[cfg(test)]
mod tests;
mod wording;

use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) use self::images::assess as removed_images;
pub(super) use self::objects::KINDS;
use self::wording::Wording;
use super::inquiry::{Inquiry, compute};
use super::inventory::{Inventory, Kind};
use crate::client::Target;
use crate::model::closings::{self, Closing};
use crate::model::finding::{Finding, Report};
use crate::model::risk::{ACCEPTED_PREFIX, HostReport, Observation, Risk};
use crate::object::Value;
use crate::object::status::Result;
use crate::object::well_known::SYSTEM_NAMESPACE;

/// The alerts that would repeat one of these findings.
pub(super) const COVERED_ALERTS: &[&str] = &[
    "ClosedByUpgrade",
    "SnapshotFailing",
    "VolumeBackupFailing",
    "VolumeStandbyFailing",
    "SnapshotLost",
    "VolumeRestoreTestFailing",
    "VolumeBackupsMissing",
    "VolumeHistoryForked",
];
const DETAILS_MAX: usize = 5;
const NAMED_PLACES_MAX: usize = 2;

pub(super) async fn status(inquiry: &Inquiry, inventory: &Arc<Inventory>) -> Result<Report> {
    let mut seen = HostReport::default();
    if inquiry.namespace.is_empty() {
        seen = hosts::examine(inquiry, inventory).await;
        seen.observations.extend(closed_by_upgrade(inquiry).await?);
    }

    // An acceptance holds for everyone. A caller learns only of those whose risk they can see.
    let target = Target::object(&Kind::NAMESPACE.gvr(), "", SYSTEM_NAMESPACE);
    let system_namespace = inquiry.context.client.get(&target).await.unwrap_or_default();

    let inventory = inventory.clone();
    compute(move || report(&inventory, seen, &system_namespace["metadata"]["annotations"])).await
}

async fn closed_by_upgrade(inquiry: &Inquiry) -> Result<Vec<Observation>> {
    if !inquiry.may("get", Kind::CONFIG_MAP, SYSTEM_NAMESPACE) {
        return Ok(Vec::new());
    }

    let closed = closings::stored(&*inquiry.context.client).await?.unwrap_or_default();
    let details = closed.into_iter().map(|Closing { what, step }| format!("{what} {step}"));
    Ok(details.map(|detail| Risk::ClosedByUpgrade.seen(detail)).collect())
}

fn report(inventory: &Inventory, hosts: HostReport, annotations: &Value) -> Report {
    let mut observations = objects::assess(inventory, hosts.observations);
    stray_data::attribute(inventory, &mut observations);
    observations.extend(tenants::assess(inventory));
    observations.extend(stacks::assess(inventory));
    observations.extend(removed_images(inventory));
    observations.extend(restores::assess(inventory, annotations));

    let mut report = Report {
        not_checked: hosts.not_checked,
        restores: restores::list(inventory),
        ..Report::default()
    };

    for wording in wording::ALL {
        let equal = Vec::from_iter(observations.iter().filter(|it| it.risk == wording.risk));
        if equal.is_empty() {
            continue;
        }

        let is_accepted = annotations.get(format!("{ACCEPTED_PREFIX}{}", wording.risk)).is_some();
        let list = if is_accepted { &mut report.accepted } else { &mut report.findings };
        list.push(merge(wording, &equal));
    }
    report
}

fn merge(wording: &Wording, observations: &[&Observation]) -> Finding {
    let summary = format!("{}{}.", wording.summary, places(observations));
    let specific = observations.iter().find_map(|observation| observation.command.as_deref());
    let mut finding = Finding::risk(&wording.risk.to_string(), summary)
        .advice(wording.advice)
        .command(specific.unwrap_or(wording.command));
    finding.is_minor = wording::MINOR.contains(&wording.risk);

    let details = BTreeSet::from_iter(observations.iter().map(|it| it.detail.as_str()));
    if wording.risk == Risk::ClosedByUpgrade {
        // Nothing else shows these steps, so no limit of a finding may cut them.
        finding.evidence = details.into_iter().map(str::to_owned).collect();
        return finding;
    }

    for detail in details.iter().take(DETAILS_MAX) {
        let equal = Vec::from_iter(observations.iter().copied().filter(|it| it.detail == *detail));
        finding = finding.evidence(format!("{detail}{}", places(&equal)));
    }
    if details.len() > DETAILS_MAX {
        finding = finding.evidence(format!("and {} more", details.len() - DETAILS_MAX));
    }
    finding
}

/// Returns a suffix such as " (m1, w1 and 3 more)".
fn places(observations: &[&Observation]) -> String {
    let mut all = BTreeSet::from_iter(observations.iter().map(|it| it.place.as_str()));
    all.remove("");

    let named = Vec::from_iter(all.iter().copied().take(NAMED_PLACES_MAX)).join(", ");
    match all.len() {
        0 => String::new(),
        1..=NAMED_PLACES_MAX => format!(" ({named})"),
        count => format!(" ({named} and {} more)", count - NAMED_PLACES_MAX),
    }
}
