//! Serves `/status`, `/why` and `/ports`, and finds the causes of alerts.
//!
//! Only a few diagnoses run at once, and tenants take turns. Alerts never wait for users. Each
//! diagnosis has an allowance of memory and time, of which a namespace can use only its share.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures::FutureExt;
use http::{Method, Response, StatusCode};
use serde_json::json;

use super::inquiry::{Context, Inquiry, compute, sees_cluster};
use super::inventory::{Inventory, Item, Kind, split_api_version};
use super::{alerts, explain, hints, objects, path, pods, risks, workloads};
use crate::client::{Target, WriteOptions};
use crate::interfaces::node::NodeBody;
use crate::interfaces::service::{
    Caller, HttpService, Parameters, Permission, ServiceRequest, json_response,
};
use crate::model::finding::{
    self, Diagnose, Explanation, Finding, Outcome, Report, Severity, Step, Subject,
};
use crate::model::risk::ACCEPTED_PREFIX;
use crate::object::selector::{is_dns_label, is_dns_subdomain};
use crate::object::status::{Result, Status};
use crate::object::{Gvr, Value, meta};
use crate::stdx::budget::{Tenant, Turns};
use crate::stdx::sort::StableSort;

const TURNS: usize = 4;
/// The longest wait for a turn.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// What is not checked this long after a request has arrived is left out.
const CHECKING_TIME: Duration = Duration::from_secs(16);
/// The time for a whole request. It ends before `ctl` gives up, which would suspect the quorum.
const TIMEOUT: Duration = Duration::from_secs(19);
const FINDINGS_MAX: usize = 200;

pub(crate) struct Diagnosis {
    context: Arc<Context>,
    /// The caller on behalf of alerts.
    system: Caller,
    user_turns: Turns,
    /// For callers who see only some namespaces. Each runs one diagnosis at a time, to bound its memory.
    tenant_turns: Turns,
    alert_turns: Turns,
}

impl Diagnosis {
    pub(crate) fn new(context: Context, system: Caller) -> Self {
        Self {
            context: Arc::new(context),
            system,
            user_turns: Turns::new(TURNS),
            tenant_turns: Turns::with_share(TURNS, 1),
            alert_turns: Turns::new(TURNS),
        }
    }
}

#[async_trait]
impl HttpService for Diagnosis {
    fn prefix(&self) -> &'static str {
        finding::PATH
    }

    async fn handle(&self, request: ServiceRequest) -> Result<Response<NodeBody>> {
        let ServiceRequest { method, path, parameters, caller, .. } = request;
        if method != Method::GET {
            let text = format!("the method {method} is not allowed: use GET");
            return Err(Status::failure(405, "MethodNotAllowed", text));
        }

        let namespace = parameters.get("namespace");
        if !namespace.is_empty() && !is_dns_label(namespace) {
            return Err(Status::bad_request(format!("{namespace:?} is not a namespace's name")));
        }

        let arrival = Instant::now();
        let tenant = Tenant::caller(&caller.user.name, &caller.user.groups);
        let turns = if sees_cluster(&caller) { &self.user_turns } else { &self.tenant_turns };
        let Ok(turn) = tokio::time::timeout(WAIT_MAX, turns.acquire(&tenant)).await else {
            return Err(Status::too_many_requests("too many diagnoses are running: try again", 1));
        };

        let inquiry =
            Inquiry::new(&self.context, &caller, namespace, arrival + CHECKING_TIME, turn);
        let time_left = TIMEOUT.saturating_sub(arrival.elapsed());
        let answer = tokio::time::timeout(time_left, answer(&inquiry, &path, &parameters)).await;
        let json = answer.map_err(|_| inquiry.timeout())??;
        Ok(json_response(StatusCode::OK, json))
    }
}

#[async_trait]
impl Diagnose for Diagnosis {
    async fn cause(&self, subject: &Subject) -> Option<Finding> {
        let turn = self.alert_turns.acquire(&Tenant::namespace(&subject.namespace)).await;
        let deadline = Instant::now() + CHECKING_TIME;
        let inquiry = Inquiry::new(&self.context, &self.system, &subject.namespace, deadline, turn);

        match why(&inquiry, subject, "").await {
            Ok(explanation) => {
                let findings = if_sound(&inquiry, explanation).findings;
                findings.into_iter().find(|it| it.severity != Severity::Risk)
            }
            Err(error) => {
                tracing::debug!(%subject, "cannot diagnose the subject of an alert: {error}");
                None
            }
        }
    }
}

async fn answer(inquiry: &Inquiry, route: &str, parameters: &Parameters) -> Result<Vec<u8>> {
    let url = parameters.get("url");
    let subject = Subject {
        api_version: parameters.get("apiVersion").to_owned(),
        kind: parameters.get("kind").to_owned(),
        namespace: inquiry.namespace.clone(),
        name: parameters.get("name").to_owned(),
    };

    let explanation = match route {
        "/status" => return serde_json::to_vec(&status(inquiry).await?).map_err(Status::internal),
        "/ports" => return open_ports(inquiry, &subject.name).await,
        "/why" if url.is_empty() => why(inquiry, &subject, parameters.get("resource")).await?,
        "/why" => path::explain_url(inquiry, url).await?,
        _ => return Err(Status::no_such_path()),
    };

    let mut explanation = if_sound(inquiry, explanation);

    match in_time(inquiry, hints::find(inquiry, explanation.related.clone())).await {
        Ok(mut hints) => {
            hints.retain(|hint| !hint.subject.as_ref().is_some_and(|it| is_misread(inquiry, it)));
            explanation.findings.extend(hints);
        }
        Err(error) => tracing::debug!("cannot add hints to an explanation: {error}"),
    }

    explanation.steps.extend(forbidden_steps(inquiry, &explanation.related));
    for gap in inquiry.allowance.not_checked() {
        let detail = format!("Not checked: {gap}.");
        explanation.steps.push(Step::new("Limits", Outcome::NotChecked, detail));
    }

    remove_repeats(&mut explanation.findings);
    explanation.findings.truncate(FINDINGS_MAX);
    serde_json::to_vec(&explanation).map_err(Status::internal)
}

/// Answers with the list of TCP ports on which a pod listens, or with null if they are not known.
async fn open_ports(inquiry: &Inquiry, name: &str) -> Result<Vec<u8>> {
    let subject = Kind::POD.subject(&inquiry.namespace, name);
    let pod = read(inquiry, Some(Kind::POD), &subject, "").await?;
    serde_json::to_vec(&path::open_ports(inquiry, &pod).await).map_err(Status::internal)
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

/// Gives up a part of a diagnosis when the time for checking is over, so that the rest is still answered.
async fn in_time<T>(inquiry: &Inquiry, part: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(inquiry.allowance.time_left(), part).await;
    result.unwrap_or_else(|_| Err(Status::timeout("the time for the diagnosis ran out")))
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

async fn status(inquiry: &Inquiry) -> Result<Report> {
    let namespace = inquiry.namespace.clone();
    let allowed = inquiry.caller.namespaces(Permission::LIST_PODS);
    if allowed.is_empty() {
        return Err(Permission::LIST_PODS.forbidden(&inquiry.caller.user));
    }
    if !namespace.is_empty() && !allowed.contains(&namespace) {
        return Err(forbidden(inquiry, "list", &Target::all(&Kind::POD.gvr(), &namespace)));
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
        in_time(inquiry, path::status(inquiry, &inventory)),
        in_time(inquiry, risks::status(inquiry, &inventory)),
        in_time(inquiry, alerts::failing_addresses(inquiry).map(Ok)),
        in_time(inquiry, inquiry.prometheus("alerts", &alert_filter))
    );

    let mut report = Report {
        findings: failures?,
        not_checked: inventory.failures.clone(),
        ..Report::default()
    };
    report.not_checked.extend(describe_hidden(inquiry));

    let allowance = inquiry.allowance.clone();
    compute(move || {
        report.findings.extend(addresses.unwrap_or_default());
        add_part(&mut report, "Services and routes", traffic);
        add_part(&mut report, "risks", risks);

        set_accepted_apart(&inventory, &mut report);
        let firing = firing.map(|alerts| Report {
            findings: alerts::unexplained(&inventory, &alerts, &report.findings),
            not_checked: alerts::left_out(&alerts),
            ..Report::default()
        });
        add_part(&mut report, "alerts", firing);

        report.not_checked.extend(allowance.not_checked());
        ranked(report)
    })
    .await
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
    item.is_some_and(|it| {
        it.mentions(&key) && it.value()["metadata"]["annotations"][key.as_str()].is_string()
    })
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

/// Limits sorted findings. Namespaces take turns for the places, and so do the objects of a namespace. The
/// findings about the cluster and its risks take their turn like one more namespace.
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

fn remove_repeats(findings: &mut Vec<Finding>) {
    let mut seen = HashSet::new();
    findings.retain(|it| seen.insert((it.subject.clone(), it.summary.clone())));
}

async fn why(inquiry: &Inquiry, asked: &Subject, resource: &str) -> Result<Explanation> {
    let kind = known_kind(asked);
    let subject =
        kind.map_or_else(|| asked.clone(), |it| it.subject(&asked.namespace, &asked.name));
    let object = read(inquiry, kind, &subject, resource).await?;

    let kind = kind.unwrap_or(objects::OTHER);
    let allowance = inquiry.allowance.clone();
    let item = compute(move || Item::charged(kind, object.to_string().into(), &allowance)).await?;
    let Ok(item) = item else {
        inquiry.allowance.leave_out(kind, &subject.namespace);
        return Ok(Explanation { steps: Vec::new(), findings: Vec::new(), related: vec![subject] });
    };

    if workloads::is_workload(kind) {
        return why_workload(inquiry, item).await;
    }

    if kind != objects::OTHER
        && !item.is_deleting()
        && let Some(explanation) = path::explain(inquiry, &subject).await?
    {
        return Ok(explanation);
    }

    let inventory = inquiry.inventory(&subject.namespace, objects::kinds_for(kind)).await?;
    compute(move || explain::object(&inventory, &item, &subject)).await
}

async fn why_workload(inquiry: &Inquiry, item: Item) -> Result<Explanation> {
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

    // A probe cannot reach a program on loopback, so its failure is then only a symptom.
    if explanation.findings.first().is_some_and(|it| it.reason.ends_with("ProbeFails")) {
        explanation.findings.sort_stable_by_key(|it| it.reason != "ListensOnLoopback");
    }

    for subject in network.related {
        if !explanation.related.contains(&subject) {
            explanation.related.push(subject);
        }
    }
    Ok(explanation)
}

/// Returns the kind of `subject` if it has rules. Another group may have a kind of the same name.
fn known_kind(subject: &Subject) -> Option<Kind> {
    let (group, _) = split_api_version(&subject.api_version);
    let kinds = [workloads::KINDS, objects::KINDS, path::KINDS, &[Kind::SECRET]];

    kinds.concat().into_iter().find(|kind| {
        kind.name.eq_ignore_ascii_case(&subject.kind)
            && (subject.api_version.is_empty() || kind.gvr().group == group)
    })
}

/// Reads an object, if the caller may. Otherwise it does not tell whether the object exists.
async fn read(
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
        return Err(forbidden(inquiry, "get", &target));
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

fn forbidden(inquiry: &Inquiry, verb: &str, target: &Target) -> Status {
    let scope = match &target.namespace {
        Some(namespace) => format!("in the namespace {namespace:?}"),
        None => "at the cluster scope".to_owned(),
    };

    let user = &inquiry.caller.user.name;
    let text = format!("User {user:?} cannot {verb} resource {:?} {scope}", target.gvr.resource);
    Status::forbidden(&target.gvr, &target.name, &text)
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
