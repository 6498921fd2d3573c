//! Answers `why` for a URL, a stack or an object.
//!
//! An object is explained only to a caller who may get it. An explanation says what its caller's permissions
//! and the limits have kept out of it.

use std::time::Duration;

use serde_json::json;

use super::analysis::{self, Reach};
use super::inquiry::{Inquiry, compute};
use super::inventory::{Item, Kind, split_api_version};
use super::report::{FINDINGS_MAX, remove_repeats};
use super::{explain, objects, path, pods, workloads};
use crate::client::{Target, WriteOptions};
use crate::interfaces::service::Permission;
use crate::model::finding::{Explanation, Finding, Outcome, Step, Subject};
use crate::object::selector::{is_dns_label, is_dns_subdomain};
use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value, meta};

/// How long the logs and the rest of an application may delay the cause of an alert.
const CAUSE_ANALYSIS_TIME: Duration = Duration::from_secs(3);

/// The path of a question, and how far its analysis goes.
struct Start {
    explanation: Explanation,
    reach: Reach,
}

pub(super) async fn url(inquiry: &Inquiry, url: &str) -> Result<Explanation> {
    let explanation = path::explain_url(inquiry, url).await?;
    Ok(analyze(inquiry, Start { explanation, reach: Reach::Application }).await)
}

pub(super) async fn stack(inquiry: &Inquiry, name: &str) -> Result<Explanation> {
    let namespace = &inquiry.namespace;
    if namespace.is_empty() || name.is_empty() {
        return Err(Status::bad_request("give the name and the namespace of the stack"));
    }
    if !inquiry.may("list", Kind::DEPLOYMENT, namespace) {
        return Err(inquiry.forbidden("list", &Target::all(&Kind::DEPLOYMENT.gvr(), namespace)));
    }

    Ok(finish(inquiry, analysis::stack(inquiry, name).await?))
}

pub(super) async fn object(
    inquiry: &Inquiry,
    asked: &Subject,
    resource: &str,
) -> Result<Explanation> {
    Ok(analyze(inquiry, follow(inquiry, asked, resource).await?).await)
}

/// Returns the first failure of the object that an alert is about.
pub(super) async fn cause(inquiry: &Inquiry, subject: &Subject) -> Result<Option<Finding>> {
    let mut start = follow(inquiry, subject, "").await?;
    // The failure of another workload of the application is not the cause of a workload's alert.
    if path::facts::kind_of(subject).is_none() {
        start.reach = Reach::Object;
    }

    let first_failure =
        |explanation: Explanation| explanation.findings.into_iter().find(Finding::is_failure);
    let Some(symptom) = first_failure(if_sound(inquiry, start.explanation.clone())) else {
        return Ok(first_failure(analyze(inquiry, start).await));
    };

    // A message does not wait long, and the symptom is better than no cause at all.
    let analysis = tokio::time::timeout(CAUSE_ANALYSIS_TIME, analyze(inquiry, start)).await;
    Ok(analysis.ok().and_then(first_failure).or(Some(symptom)))
}

/// Adds the analysis. If that fails, the path is still an answer.
async fn analyze(inquiry: &Inquiry, start: Start) -> Explanation {
    let mut path = if_sound(inquiry, start.explanation);

    let analysis = analysis::complete(inquiry, path.clone(), start.reach);
    let explanation = inquiry.in_time(analysis).await.unwrap_or_else(|error| {
        let detail =
            format!("Not checked: the logs and the rest of the application: {}.", error.message);
        path.steps.push(Step::new("Limits", Outcome::NotChecked, detail));
        path
    });
    finish(inquiry, explanation)
}

fn finish(inquiry: &Inquiry, explanation: Explanation) -> Explanation {
    let mut explanation = if_sound(inquiry, explanation);

    // A failure off the path that was asked about must not leave every step passing.
    if let Some(cause) = explanation.findings.first().filter(|finding| finding.is_failure())
        && let Some(subject) = &cause.subject
        && explanation.steps.iter().all(|step| step.outcome != Outcome::Failed)
    {
        let detail = format!("{}: {}", subject.name, cause.summary);
        explanation
            .steps
            .push(Step::new(&subject.kind, Outcome::Failed, detail).about(subject.clone()));
    }

    explanation.steps.extend(forbidden_steps(inquiry, &explanation.related));
    for gap in inquiry.allowance.not_checked() {
        let detail = format!("Not checked: {gap}.");
        explanation.steps.push(Step::new("Limits", Outcome::NotChecked, detail));
    }

    remove_repeats(&mut explanation.findings);
    explanation.findings.truncate(FINDINGS_MAX);
    explanation
}

/// Drops an explanation if its rules have seen an object on the path as empty, because it did not fit.
fn if_sound(inquiry: &Inquiry, explanation: Explanation) -> Explanation {
    let Explanation { steps, findings, related } = &explanation;
    let of_steps = steps.iter().flat_map(|it| &it.subject);
    let of_findings = findings.iter().flat_map(|it| &it.subject);

    if related.iter().chain(of_steps).chain(of_findings).any(|it| is_misread(inquiry, it)) {
        return Explanation { steps: Vec::new(), findings: Vec::new(), ..explanation };
    }
    explanation
}

fn is_misread(inquiry: &Inquiry, subject: &Subject) -> bool {
    inquiry.allowance.has_misread(&subject.namespace)
}

/// Says what the caller's permissions have kept out of an explanation.
fn forbidden_steps(inquiry: &Inquiry, related: &[Subject]) -> Vec<Step> {
    let mut steps = Vec::new();
    let readable = inquiry.caller.namespaces(Permission::GET_POD_LOGS);
    let workload = related.iter().find(|it| known_kind(it).is_some_and(workloads::is_workload));
    if workload.is_some_and(|it| !readable.contains(&it.namespace)) {
        steps.push(Step::new("Logs", Outcome::NotChecked, "You may not get pods/log."));
    }

    if let Some(claim) = related.iter().find(|it| it.kind == Kind::CLAIM.name)
        && let Some(kind) = [Kind::CLAIM, Kind::VOLUME]
            .into_iter()
            .find(|it| !inquiry.may("list", *it, &claim.namespace))
    {
        let detail = format!("You may not list {}.", kind.resource);
        steps.push(Step::new("Volumes", Outcome::NotChecked, detail));
    }
    steps
}

async fn follow(inquiry: &Inquiry, asked: &Subject, resource: &str) -> Result<Start> {
    let kind = known_kind(asked);
    let subject =
        kind.map_or_else(|| asked.clone(), |it| it.subject(&asked.namespace, &asked.name));
    let object = read(inquiry, kind, &subject, resource).await?;

    let kind = kind.unwrap_or(objects::OTHER);
    let allowance = inquiry.allowance.clone();
    let item = compute(move || Item::charged(kind, object.to_string().into(), &allowance)).await?;
    let Ok(item) = item else {
        inquiry.allowance.leave_out(kind, &subject.namespace);
        let explanation = Explanation { related: vec![subject], ..Explanation::default() };
        return Ok(Start { explanation, reach: Reach::Object });
    };

    if workloads::is_workload(kind) {
        let reach = if is_part(&item) { Reach::Site } else { Reach::Application };
        return Ok(Start { explanation: follow_workload(inquiry, item).await?, reach });
    }

    if kind != objects::OTHER
        && !item.is_deleting()
        && let Some(explanation) = path::explain(inquiry, &subject).await?
    {
        return Ok(Start { explanation, reach: Reach::Application });
    }

    let inventory = inquiry.inventory(&subject.namespace, objects::kinds_for(kind)).await?;
    let explanation = compute(move || explain::object(&inventory, &item, &subject)).await?;
    Ok(Start { explanation, reach: Reach::Object })
}

/// Whether another workload has created this one, as a Deployment creates a ReplicaSet.
fn is_part(item: &Item) -> bool {
    item.controller()
        .is_some_and(|owner| workloads::KINDS.iter().any(|kind| kind.name == owner.kind))
}

async fn follow_workload(inquiry: &Inquiry, item: Item) -> Result<Explanation> {
    let kinds = [workloads::KINDS, path::KINDS].concat();
    let inventory = inquiry.inventory(&item.metadata.namespace, &kinds).await?;

    let shared = inventory.clone();
    let (mut explanation, pods) = compute(move || {
        let pods: Vec<Subject> =
            workloads::pods_of(&shared, &item).into_iter().map(Item::subject).collect();
        (explain::workload(&shared, &item), pods)
    })
    .await?;

    // The holder may be in any namespace.
    if let Some(cause) = explanation.findings.iter_mut().find(|it| it.reason == "HostPortTaken") {
        let all = inquiry.inventory("", &[Kind::POD]).await.unwrap_or_else(|_| inventory.clone());
        let finding = cause.clone();
        *cause = compute(move || pods::add_port_holders(&all, finding)).await?;
    }

    let network = path::explain_pods(inquiry, &inventory, &pods).await?;
    explanation.steps.extend(network.steps);
    explanation.findings.extend(network.findings);

    for subject in network.related {
        if !explanation.related.contains(&subject) {
            explanation.related.push(subject);
        }
    }
    Ok(explanation)
}

/// Returns the kind of `subject` if it has rules. Another group may have a kind of the same name.
pub(super) fn known_kind(subject: &Subject) -> Option<Kind> {
    let (group, _) = split_api_version(&subject.api_version);
    let kinds = [workloads::KINDS, objects::KINDS, path::KINDS, &[Kind::SECRET]];

    kinds.concat().into_iter().find(|kind| {
        kind.name.eq_ignore_ascii_case(&subject.kind)
            && (subject.api_version.is_empty() || kind.gvr().group == group)
    })
}

/// Reads an object, if the caller may. Otherwise it does not tell whether the object exists.
pub(super) async fn read(
    inquiry: &Inquiry,
    kind: Option<Kind>,
    subject: &Subject,
    resource: &str,
) -> Result<Value> {
    let Subject { namespace, name, .. } = subject;
    let (group, version) = split_api_version(&subject.api_version);
    let gvr = kind.map_or_else(|| Gvr::new(group, version, resource), Kind::gvr);

    // These can become parts of a URL, on the way to another master.
    if subject.kind.is_empty()
        || ["", ".", ".."].contains(&name.as_str())
        || name.contains(['/', '%', '?'])
    {
        return Err(Status::bad_request("give a url, or the kind and the name of an object"));
    }
    let is_group_valid = gvr.group.is_empty() || is_dns_subdomain(&gvr.group);
    if !is_group_valid || !is_dns_label(&gvr.version) || !is_dns_label(&gvr.resource) {
        let text = format!("give the apiVersion and the resource of the kind {:?}", subject.kind);
        return Err(Status::bad_request(text));
    }
    if kind.is_some_and(|it| it.is_namespaced) && namespace.is_empty() {
        return Err(Status::bad_request(format!("give the namespace of {subject}")));
    }

    let target = Target::object(&gvr, namespace, name);
    let has_role = kind.is_some_and(|it| inquiry.may("get", it, namespace));
    if !has_role && !review_access(inquiry, &target).await? {
        return Err(inquiry.forbidden("get", &target));
    }

    // A role in a namespace must not reach a cluster-scoped object.
    let object = inquiry.context.client.get(&target).await?;
    if meta::namespace(&object) != namespace {
        return Err(Status::not_found(&gvr, name));
    }
    Ok(object)
}

/// Asks the authorizers, which also know custom kinds and roles for single objects.
async fn review_access(inquiry: &Inquiry, target: &Target) -> Result<bool> {
    let user = &inquiry.caller.user;
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SubjectAccessReview",
        "spec": {
            "user": user.name,
            "uid": user.uid,
            "groups": user.groups,
            "extra": user.extra,
            "resourceAttributes": {
                "verb": "get",
                "group": target.gvr.group,
                "version": target.gvr.version,
                "resource": target.gvr.resource,
                "namespace": target.namespace.as_deref().unwrap_or(""),
                "name": target.name,
            },
        },
    });

    let reviews = Target::all(&Gvr::new("authorization.k8s.io", "v1", "subjectaccessreviews"), "");
    let answer = inquiry.context.client.create(&reviews, review, &WriteOptions::default()).await?;
    Ok(answer["status"]["allowed"] == true)
}
