//! Makes the report of `status`: all findings that a caller may see, the most urgent first.
//!
//! A part that fails or runs out of time is listed as not checked, and the others are still reported.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::sync::Arc;

use futures::FutureExt;

use super::causes::{self, Depth};
use super::health::{Gaps, Judge};
use super::inquiry::{Inquiry, compute};
use super::inventory::{Inventory, Kind};
use super::why::known_kind;
use super::{alerts, explain, listing, objects, path, risks, workloads};
use crate::client::Target;
use crate::interfaces::service::Permission;
use crate::model::finding::{Finding, Overview, Report, Severity};
use crate::model::request_path::Table;
use crate::model::risk::ACCEPTED_PREFIX;
use crate::model::view::monitoring::Data;
use crate::object::status::{Result, Status};
use crate::stdx::sort::StableSort;

pub(super) const FINDINGS_MAX: usize = 200;

/// A report, with what it was made from.
struct Survey {
    report: Report,
    inventory: Arc<Inventory>,
    table: Option<Table>,
    gaps: Gaps,
}

pub(super) async fn status(inquiry: &Inquiry) -> Result<Report> {
    let mut report = survey(inquiry).await?.report;
    report.not_checked.extend(inquiry.allowance.not_checked());
    Ok(report)
}

/// Returns the report together with the applications, so that both are of the same moment.
pub(super) async fn overview(inquiry: &Inquiry) -> Result<Overview> {
    let Survey { mut report, inventory, table, mut gaps } = survey(inquiry).await?;
    gaps.is_general |= report.omitted > 0;

    let findings = report.findings.clone();
    let listing = compute(move || {
        listing::list(&inventory, table.as_ref(), &Judge::new(&inventory, &findings, &gaps))
    })
    .await?;

    report.not_checked.extend(inquiry.allowance.not_checked());
    Ok(Overview {
        report,
        applications: listing.applications,
        applications_omitted: listing.omitted,
        has_automatic_certificates: inquiry.context.network.has_acme_server,
    })
}

async fn survey(inquiry: &Inquiry) -> Result<Survey> {
    let namespace = inquiry.namespace.clone();
    let allowed = inquiry.caller.namespaces(Permission::LIST_PODS);
    if allowed.is_empty() {
        return Err(Permission::LIST_PODS.forbidden(&inquiry.caller.user));
    }
    if !namespace.is_empty() && !allowed.contains(&namespace) {
        return Err(inquiry.forbidden("list", &Target::all(&Kind::POD.gvr(), &namespace)));
    }

    let kinds = [workloads::KINDS, path::KINDS, risks::KINDS, objects::KINDS].concat();
    let inventory = inquiry.inventory(&namespace, &kinds).await?;

    // A misspelt namespace must not look healthy.
    if !namespace.is_empty() && inventory.get(Kind::NAMESPACE, "", &namespace).is_absent() {
        return Err(Status::not_found(&Kind::NAMESPACE.gvr(), &namespace));
    }

    // In a rollout, every new pod has a pending alert.
    let alert_filter = format!("namespace={namespace}&only_state=firing");
    let shared = inventory.clone();
    let (failures, traffic, risks, addresses, firing) = tokio::join!(
        compute(move || explain::everything(&shared, &namespace)),
        inquiry.in_time(path::status(inquiry, &inventory)),
        inquiry.in_time(risks::status(inquiry, &inventory)),
        inquiry.in_time(alerts::failing_addresses(inquiry).map(Ok)),
        inquiry.in_time(inquiry.prometheus("alerts", &alert_filter))
    );

    let mut report = Report {
        findings: failures?,
        not_checked: inventory.failures.clone(),
        ..Report::default()
    };
    report.not_checked.extend(describe_hidden(inquiry));

    let gaps = gaps(inquiry, &inventory, &traffic, &firing);
    let mut table = None;
    let traffic = traffic.map(|traffic| {
        table = traffic.table;
        traffic.report
    });

    let shared = inventory.clone();
    let mut report = compute(move || {
        report.findings.extend(addresses.unwrap_or_default());
        add_part(&mut report, "Services and routes", traffic);
        add_part(&mut report, "risks", risks);

        set_accepted_apart(&shared, &mut report);
        report.stopped = listing::stopped_stacks(&shared);
        let firing = firing.map(|alerts| Report {
            findings: alerts::unexplained(&shared, &alerts, &report.findings),
            not_checked: alerts::left_out(&alerts),
            ..Report::default()
        });
        add_part(&mut report, "alerts", firing);
        ranked(report)
    })
    .await?;

    let examinations = causes::examine(inquiry, &inventory, &report.findings, Depth::Status);
    let examinations = inquiry.in_time(examinations).await.unwrap_or_else(|error| {
        report.not_checked.push(format!("the logs of failing pods: {}", error.message));
        Vec::new()
    });
    report.findings = causes::conclude(&inventory, report.findings, examinations).await?;
    Ok(Survey { report, inventory, table, gaps })
}

fn gaps(
    inquiry: &Inquiry,
    inventory: &Inventory,
    traffic: &Result<path::Traffic>,
    firing: &Result<Data>,
) -> Gaps {
    // Without monitoring, there are no alerts to miss.
    let lacks_alerts = firing.is_err() && inquiry.context.prometheus.is_some();
    let is_traffic_known = traffic.as_ref().is_ok_and(|traffic| traffic.is_complete);

    Gaps {
        is_general: lacks_alerts || !is_traffic_known || !inventory.failures.is_empty(),
        has_unchecked_routes: !traffic.as_ref().is_ok_and(|traffic| traffic.table.is_some()),
        namespaces: firing.iter().flat_map(|data| &data.truncated_namespaces).cloned().collect(),
    }
}

/// Says what the caller's permissions have kept out of a report.
fn describe_hidden(inquiry: &Inquiry) -> Option<String> {
    let namespace = &inquiry.namespace;
    if !inquiry.may("list", Kind::POD, namespace) {
        return Some("namespaces and kinds that you may not list".to_owned());
    }

    let hidden: Vec<&str> = workloads::KINDS
        .iter()
        .chain(objects::KINDS)
        .filter(|kind| kind.is_namespaced || namespace.is_empty())
        .filter(|kind| !inquiry.may("list", **kind, namespace))
        .map(|kind| kind.resource)
        .collect();
    (!hidden.is_empty()).then(|| format!("{}: you may not list them", hidden.join(", ")))
}

fn add_part(report: &mut Report, name: &str, part: Result<Report>) {
    match part {
        Ok(part) => {
            report.findings.extend(part.findings);
            report.omitted += part.omitted;
            report.not_checked.extend(part.not_checked);
            report.accepted.extend(part.accepted);
            report.restores.extend(part.restores);
        }
        Err(error) => report.not_checked.push(format!("{name}: {}", error.message)),
    }
}

/// Moves the findings whose subject has an annotation that accepts their reason.
pub(super) fn set_accepted_apart(inventory: &Inventory, report: &mut Report) {
    for finding in std::mem::take(&mut report.findings) {
        if !is_accepted(inventory, &finding) {
            report.findings.push(finding);
        } else {
            report.accepted.push(finding);
        }
    }

    remove_repeats(&mut report.accepted);
    keep_fair_share(&mut report.accepted);
}

fn is_accepted(inventory: &Inventory, finding: &Finding) -> bool {
    // A risk of the checklist stands for many objects, and is the administrator's to accept.
    if finding.severity == Severity::Risk && finding.reason != "BudgetBlocksDrain" {
        return false;
    }

    let Some(subject) = &finding.subject else { return false };
    let Some(kind) = known_kind(subject) else { return false };
    let key = format!("{ACCEPTED_PREFIX}{}", finding.reason);
    let item = inventory.get(kind, &subject.namespace, &subject.name).found();
    item.is_some_and(|it| it.mentions(&key) && it.annotation(&key).is_some())
}

/// Sorts and limits the findings. Those about nodes and the cluster often explain the rest.
fn ranked(mut report: Report) -> Report {
    remove_repeats(&mut report.findings);
    report.findings.sort_stable_by_key(|finding| {
        let is_namespaced = finding.subject.as_ref().is_some_and(|it| !it.namespace.is_empty());
        // A tenant can write an alert of any severity.
        (finding.severity, finding.reason == "AlertFiring", is_namespaced)
    });

    report.omitted += report.findings.len().saturating_sub(FINDINGS_MAX);
    keep_fair_share(&mut report.findings);
    report
}

/// Shortens sorted findings to the limit. Each namespace gets a fair share of the list, and so does each
/// object within a namespace. The findings about the cluster and its risks count as one more namespace.
fn keep_fair_share(findings: &mut Vec<Finding>) {
    let mut order: Vec<usize> = (0..findings.len()).collect();
    take_turns(&mut order, |index| &findings[index].subject);
    take_turns(&mut order, |index| {
        findings[index].subject.as_ref().map(|subject| &subject.namespace)
    });

    let kept: HashSet<usize> = order.into_iter().take(FINDINGS_MAX).collect();
    let mut indexes = 0..;
    findings.retain(|_| indexes.next().is_some_and(|index| kept.contains(&index)));
}

/// Puts each owner's first entry before any owner's second, and so on.
fn take_turns<Owner: Eq + Hash>(order: &mut [usize], owner_of: impl Fn(usize) -> Owner) {
    let mut counts: HashMap<Owner, usize> = HashMap::new();
    let mut turns = vec![0; order.len()];
    for &index in &*order {
        let count = counts.entry(owner_of(index)).or_default();
        *count += 1;
        turns[index] = *count;
    }
    order.sort_by_key(|&index| turns[index]);
}

pub(super) fn remove_repeats(findings: &mut Vec<Finding>) {
    let mut seen = HashSet::new();
    findings.retain(|it| seen.insert((it.subject.clone(), it.summary.clone())));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_object_does_not_push_the_others_out_of_a_report() {
        let about = |namespace, name, number: usize| {
            Finding::broken("Broken", number.to_string()).about(Kind::POD.subject(namespace, name))
        };
        let others = [about("a", "quiet", 0), about("b", "quiet", 0)];
        let flood = (0..1000).map(|number| about("a", "wide", number));

        let findings = flood.chain(others.clone()).collect();
        let report = ranked(Report { findings, ..Report::default() });
        assert_eq!(report.findings[FINDINGS_MAX - 2..], others);
        assert_eq!(report.omitted, 802);
    }
}
