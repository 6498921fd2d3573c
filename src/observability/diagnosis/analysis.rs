//! Widens the explanation of one URL or object to its whole application.
//!
//! The steps follow what was asked about. The findings are those of the application, so that a URL, a stack,
//! a workload and a Service give the same ones. The findings on the way of the question come first.

use std::collections::HashSet;
use std::sync::Arc;

use super::causes::{self, Depth};
use super::inquiry::Inquiry;
use super::inventory::{Inventory, Kind};
use super::path::{self, Selection};
use super::workloads;
use crate::model::finding::{Explanation, Finding, Outcome, Step, Subject};
use crate::object::status::{Result, Status};
use crate::stdx::sort::StableSort;

const RELATED_MAX: usize = 60;

/// How far the analysis looks beyond the objects that were asked about.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Reach {
    /// Only the object itself, such as a PVC.
    Object,
    /// One pod of a workload, with the failures of the routes and Services in front of that workload.
    Site,
    Application,
}

/// Explains a stack. Fails if it has no workload.
pub(super) async fn stack(inquiry: &Inquiry, name: &str) -> Result<Explanation> {
    let namespace = &inquiry.namespace;
    let inventory = read(inquiry, namespace).await?;
    let selection = Selection::Stack { namespace: namespace.clone(), name: name.to_owned() };

    let mut explanation = path::explain_application(inquiry, &inventory, selection).await?;
    if explanation.related.is_empty() && inventory.list(Kind::DEPLOYMENT, namespace).is_some() {
        let text = format!(
            "there is no stack {name:?} in the namespace {namespace}: see `clusterd ctl stack ls`"
        );
        return Err(Status::failure(404, "NotFound", text));
    }

    let asked = explanation.related.clone();
    find_causes(inquiry, &inventory, &mut explanation, &asked).await?;
    Ok(explanation)
}

/// Adds the findings of the application, the causes and the hints to the explanation of a URL or an object.
pub(super) async fn complete(
    inquiry: &Inquiry,
    mut explanation: Explanation,
    reach: Reach,
) -> Result<Explanation> {
    let Some(namespace) = namespace_of(&explanation.related) else { return Ok(explanation) };
    let inventory = read(inquiry, &namespace).await?;

    let mut asked = explanation.related.clone();
    asked.extend(explanation.findings.iter().filter_map(|finding| finding.subject.clone()));

    if reach != Reach::Object {
        let selection = Selection::Around { namespace, objects: explanation.related.clone() };
        let mut application = path::explain_application(inquiry, &inventory, selection).await?;
        if reach == Reach::Site {
            application = in_front_of(&explanation.related, application);
        }
        merge(&mut explanation, application);
    }
    find_causes(inquiry, &inventory, &mut explanation, &asked).await?;
    Ok(explanation)
}

/// Keeps of an application's explanation only the failures of routes and Services that bear on `asked`.
pub(super) fn in_front_of(asked: &[Subject], application: Explanation) -> Explanation {
    let Explanation { mut steps, mut findings, .. } = application;
    findings.retain(|finding| {
        let is_on_path = finding.subject.as_ref().and_then(path::facts::kind_of).is_some();
        is_on_path && finding.is_failure() && concerns(finding, asked)
    });

    steps.retain(|step| findings.iter().any(|finding| finding.summary == step.detail));
    let related = findings.iter().filter_map(|finding| finding.subject.clone()).collect();
    Explanation { steps, findings, related }
}

async fn read(inquiry: &Inquiry, namespace: &str) -> Result<Arc<Inventory>> {
    inquiry.inventory(namespace, &[workloads::KINDS, path::KINDS, &[Kind::REVISION]].concat()).await
}

/// Returns the namespace of the pods behind a path, or else of its Service or route.
fn namespace_of(related: &[Subject]) -> Option<String> {
    let workload = related.iter().find(|subject| workloads::kind_of(subject).is_some());
    let on_path = || related.iter().find(|subject| path::facts::kind_of(subject).is_some());
    workload.or_else(on_path).map(|subject| subject.namespace.clone())
}

/// Adds what an explanation lacks. Of two equal findings it keeps the application's, which every question
/// gets.
pub(super) fn merge(explanation: &mut Explanation, application: Explanation) {
    let Explanation { steps, findings, related } = application;

    let has_route = explanation.steps.iter().any(path::is_about_route);
    let is_new = |step: &Step| match path::is_about_route(step) {
        true => !has_route,
        false => {
            step.subject.as_ref().is_some_and(|subject| !explanation.related.contains(subject))
        }
    };
    let steps: Vec<Step> = steps.into_iter().filter(is_new).collect();
    explanation.steps.extend(steps);

    for finding in findings {
        let is_same = |known: &&mut Finding| {
            known.subject == finding.subject && known.summary == finding.summary
        };
        match explanation.findings.iter_mut().find(is_same) {
            Some(known) => *known = finding,
            None => explanation.findings.push(finding),
        }
    }

    let mut seen = HashSet::new();
    explanation.related.extend(related);
    explanation.related.retain(|subject| seen.insert(subject.clone()));
    explanation.related.truncate(RELATED_MAX);
}

async fn find_causes(
    inquiry: &Inquiry,
    inventory: &Arc<Inventory>,
    explanation: &mut Explanation,
    asked: &[Subject],
) -> Result<()> {
    // Only a few pods are examined, so the order matters before that too.
    rank(&mut explanation.findings, asked);
    let depth = Depth::Why { related: &explanation.related };
    let mut examinations =
        causes::examine(inquiry, inventory, &explanation.findings, depth).await?;

    // A log can show that the fault lies with a Service that no label ties to the application.
    let mut servers = causes::servers(&examinations);
    servers.retain(|server| !explanation.related.contains(server));
    if let Some(namespace) = namespace_of(&servers)
        && inventory.list(Kind::POD, &namespace).is_some()
    {
        let selection = Selection::Around { namespace, objects: servers };
        let server = path::explain_application(inquiry, inventory, selection).await?;
        let depth = Depth::Why { related: &[] };
        examinations.extend(causes::examine(inquiry, inventory, &server.findings, depth).await?);
        merge(explanation, server);
    }

    let symptoms = explanation.findings.clone();
    explanation.findings = causes::conclude(inventory, symptoms.clone(), examinations).await?;
    for step in explanation.steps.iter_mut().filter(|step| step.outcome == Outcome::Failed) {
        causes::reword(&mut step.detail, &symptoms, &explanation.findings);
    }

    rank(&mut explanation.findings, asked);
    Ok(())
}

/// Whether a finding is about one of `asked`, or bears on one.
pub(super) fn concerns(finding: &Finding, asked: &[Subject]) -> bool {
    finding.subject.iter().chain(&finding.affects).any(|subject| asked.contains(subject))
}

/// Puts the failures before the hints, and those that were asked about first. Otherwise the order of the path
/// stays.
fn rank(findings: &mut [Finding], asked: &[Subject]) {
    findings.sort_stable_by_key(|finding| {
        (
            !finding.is_failure(),
            !concerns(finding, asked),
            finding.severity,
            causes::is_consequence(finding),
        )
    });
}
