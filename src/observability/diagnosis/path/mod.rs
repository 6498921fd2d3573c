//! Follows requests through route, certificate, Service, policy, pod network and listening socket.
//!
//! `status` and `why` run the same rules. Routes come from the table of a node that serves them, and
//! count only if their object is in the caller's inventory. Nothing is dialled.

mod admission;
mod applications;
mod certificates;
pub(super) mod facts;
mod hosts;
mod nodes;
mod ownership;
mod policies;
mod remarks;
mod responses;
mod routes;
mod services;
mod sockets;
#[cfg(test)]
mod tests;
mod trace;
mod urls;
mod wording;

use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) use self::applications::Selection;
pub(super) use self::facts::KINDS;
use self::facts::{Facts, INGRESS, INGRESS_ROUTE, POLICY, Purpose};
pub(super) use self::nodes::open_ports;
pub(super) use self::routes::BACKEND_UNAVAILABLE;
pub(super) use self::sockets::forwards_all_ports;
use self::trace::Trace;
pub(super) use self::trace::list;
use super::inquiry::{Inquiry, compute};
use super::inventory::{Inventory, Item, Kind, Lookup};
use super::workloads;
use crate::model::finding::{Explanation, Report, Severity, Step, Subject};
use crate::model::request_path::{Table, Url};
use crate::object::status::Result;

/// How long `status` waits before it judges a new object. What the object refers to may still be on its way
/// from the same manifest.
const CREATION_GRACE_SECONDS: i64 = 15;

enum Question {
    Status,
    Url(Url),
    Object(Kind, Subject),
    Pods(Vec<Subject>),
    Application(Selection),
}

/// What the rules have found, with the route table that they have read.
struct Answer {
    trace: Trace,
    table: Option<Table>,
}

/// The part of `status` about Services and routes.
pub(super) struct Traffic {
    pub report: Report,
    pub table: Option<Table>,
    /// Whether nothing was left out, apart from the routes if there is no table.
    pub is_complete: bool,
}

pub(super) async fn status(inquiry: &Inquiry, inventory: &Arc<Inventory>) -> Result<Traffic> {
    let mut facts = Facts::new(inventory.clone(), &inquiry.context.network, Purpose::Status);
    nodes::read_routes(inquiry, &mut facts, None).await?;

    let Answer { trace, table } = answer(inquiry, facts, Question::Status).await?;
    let is_complete = trace.not_checked.iter().all(|gap| gap == routes::ROUTES_NOT_CHECKED);
    let not_checked = trace.not_checked.into_iter().collect();
    Ok(Traffic {
        report: Report { findings: trace.findings, not_checked, ..Report::default() },
        table,
        is_complete,
    })
}

/// Returns the findings of whole applications, with a step for each workload and those of their routes.
pub(super) async fn explain_application(
    inquiry: &Inquiry,
    inventory: &Arc<Inventory>,
    selection: Selection,
) -> Result<Explanation> {
    let mut facts = Facts::new(inventory.clone(), &inquiry.context.network, Purpose::Application);
    nodes::read_routes(inquiry, &mut facts, None).await?;

    Ok(answer(inquiry, facts, Question::Application(selection)).await?.trace.into_explanation())
}

/// Whether a step is about a route itself, and not about what lies behind it.
pub(super) fn is_about_route(step: &Step) -> bool {
    [routes::STEP, certificates::STEP, responses::STEP].contains(&step.name.as_str())
}

pub(super) async fn explain_url(inquiry: &Inquiry, text: &str) -> Result<Explanation> {
    let url = urls::parse(text)?;
    let mut facts = read_objects(inquiry, "").await?;
    nodes::read_routes(inquiry, &mut facts, Some(url.clone())).await?;

    Ok(answer(inquiry, facts, Question::Url(url)).await?.trace.into_explanation())
}

/// Explains an object on the path of requests. Returns `None` for any other kind.
pub(super) async fn explain(inquiry: &Inquiry, subject: &Subject) -> Result<Option<Explanation>> {
    let policy = (subject.kind == POLICY.name).then_some(POLICY);
    let Some(kind) = facts::kind_of(subject).or(policy) else { return Ok(None) };

    // Only Gateway API refers to the Gateways and Services of other namespaces.
    let is_confined = [Kind::SERVICE, INGRESS, INGRESS_ROUTE, POLICY].contains(&kind);
    let namespace = if is_confined { subject.namespace.as_str() } else { "" };
    let mut facts = read_objects(inquiry, namespace).await?;
    nodes::read_routes(inquiry, &mut facts, None).await?;

    let trace = answer(inquiry, facts, Question::Object(kind, subject.clone())).await?.trace;
    Ok(Some(trace.into_explanation()))
}

/// Returns the network's part of the explanation of a workload with these pods.
pub(super) async fn explain_pods(
    inquiry: &Inquiry,
    inventory: &Arc<Inventory>,
    pods: &[Subject],
) -> Result<Explanation> {
    let facts = Facts::new(inventory.clone(), &inquiry.context.network, Purpose::Status);
    Ok(answer(inquiry, facts, Question::Pods(pods.to_vec())).await?.trace.into_explanation())
}

async fn read_objects(inquiry: &Inquiry, namespace: &str) -> Result<Facts> {
    let inventory = inquiry.inventory(namespace, &[KINDS, workloads::KINDS].concat()).await?;
    Ok(Facts::new(inventory, &inquiry.context.network, Purpose::Why))
}

/// Runs the rules, and runs them again if they need the sockets of pods. The first run collects all such
/// pods, so that each node is called only once.
async fn answer(inquiry: &Inquiry, facts: Facts, question: Question) -> Result<Answer> {
    let first_run = compute(move || (follow(&facts, &question), facts, question));
    let (trace, mut facts, question) = first_run.await?;
    if trace.wanted_pods.is_empty() {
        return Ok(Answer { trace, table: facts.table });
    }

    nodes::read_sockets(inquiry, &mut facts, trace.wanted_pods).await;
    compute(move || Answer { trace: follow(&facts, &question), table: facts.table }).await
}

fn follow(facts: &Facts, question: &Question) -> Trace {
    let mut trace = Trace::default();
    match question {
        Question::Status => follow_all(facts, &mut trace),
        Question::Url(url) => urls::follow(facts, url, &mut trace),
        Question::Object(kind, subject) => {
            match facts.inventory.get(*kind, &subject.namespace, &subject.name).found() {
                Some(item) => follow_object(facts, item, &mut trace),
                None => trace.skip(kind.name, format!("You may not list {}.", kind.resource)),
            }
        }
        Question::Pods(pods) => follow_pods(facts, pods, &mut trace),
        Question::Application(selection) => applications::follow(facts, selection, &mut trace),
    }
    trace
}

fn follow_object(facts: &Facts, item: &Item, trace: &mut Trace) {
    if item.kind == Kind::SERVICE {
        services::follow_alone(facts, item, trace);
    } else if item.kind == POLICY {
        policies::follow(facts, item, trace);
    } else {
        routes::follow(facts, item, trace);
    }
}

/// Whether a route or Service is old enough to be judged without being asked about.
fn is_settled(facts: &Facts, item: &Item) -> bool {
    !item.is_deleting() && !is_new(&facts.inventory, item)
}

pub(super) fn is_new(inventory: &Inventory, item: &Item) -> bool {
    inventory.age(item.metadata.creation_timestamp) < CREATION_GRACE_SECONDS
}

fn follow_all(facts: &Facts, trace: &mut Trace) {
    let inventory = &facts.inventory;
    let items = facts.routes().chain(inventory.all(Kind::SERVICE));
    let items = items.filter(|item| !item.is_deleting());

    let of_objects = inventory.examine_each(items, |item| {
        let mut own = Trace::default();
        if is_settled(facts, item) {
            follow_object(facts, item, &mut own);
        } else if let Some(served) = facts.served(item) {
            // Requests that have failed prove a failure, however new their route is.
            responses::check(facts, item, served, None, Severity::Broken, &mut own);
        }
        if item.kind != Kind::SERVICE {
            routes::add_consequence(item, &mut own);
        }

        // Workloads and nodes have rules of their own, but those do not know that a workload is published.
        own.findings.retain(|finding| {
            finding.reason == services::SCALED_TO_ZERO
                || finding.subject.as_ref().and_then(facts::kind_of).is_some()
        });
        own.findings.shrink_to_fit();
        Trace { steps: Vec::new(), related: BTreeSet::new(), ..own }
    });

    // The first policy of a namespace stands for all of them.
    let policies =
        inventory.all(POLICY).chunk_by(|a, b| a.metadata.namespace == b.metadata.namespace);
    let of_policies = inventory.examine_each(policies.map(|it| &it[0]), |policy| {
        let pods = inventory.list(Kind::POD, &policy.metadata.namespace).unwrap_or_default();
        let mut own = Trace::default();
        policies::check_dns(facts, &Vec::from_iter(pods), &mut own);
        own
    });

    for own in of_objects.into_iter().chain(of_policies) {
        trace.append(own);
    }
}

fn follow_pods(facts: &Facts, subjects: &[Subject], trace: &mut Trace) {
    let inventory = &facts.inventory;
    let pods = subjects.iter().map(|it| inventory.get(Kind::POD, &it.namespace, &it.name));
    let pods: Vec<&Item> = pods.filter_map(Lookup::found).collect();
    policies::check_dns(facts, &pods, trace);

    let Some(pod) = pods.iter().find(|pod| pod.status.phase == "Running") else { return };
    let Some(all) = inventory.list(Kind::SERVICE, &pod.metadata.namespace) else { return };

    let mut is_selected = false;
    for service in all {
        let selected = services::selected_pods(facts, service);
        if selected.iter().any(|it| it.metadata.name == pod.metadata.name) {
            services::follow_to_pods(facts, service, trace);
            is_selected = true;
        }
    }

    if !is_selected && pod.is_ready() {
        trace.pass(services::STEP, pod, "None selects the pod, so it has no lasting address.");
    }
}
