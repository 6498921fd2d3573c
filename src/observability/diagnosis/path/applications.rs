//! Applies the rules of `status` to the members of a few applications, for `why`.
//!
//! A route that several applications share is followed only to the Services of the chosen ones.

use super::facts::Facts;
use super::trace::Trace;
use super::{policies, routes, services};
use crate::model::finding::{ApplicationKind, Outcome, Step, Subject};
use crate::model::request_path::{Backend, Served};
use crate::observability::diagnosis::application::{self, Identity, Members};
use crate::observability::diagnosis::inventory::{Item, Kind};
use crate::observability::diagnosis::{objects, settings, workloads};

/// A route can lead to many applications. Only the first few are examined.
const APPLICATIONS_MAX: usize = 4;
/// The most workloads of one application that are examined, and likewise the most Services and routes.
const MEMBERS_MAX: usize = 40;

/// The applications that a question is about.
#[derive(Clone)]
pub(in crate::observability::diagnosis) enum Selection {
    Stack {
        namespace: String,
        name: String,
    },
    /// Those of the workloads and Services among `objects`, or else those of the routes.
    Around {
        namespace: String,
        objects: Vec<Subject>,
    },
}

pub(super) fn follow(facts: &Facts, selection: &Selection, trace: &mut Trace) {
    let (Selection::Stack { namespace, .. } | Selection::Around { namespace, .. }) = selection;
    let all = application::of_namespace(&facts.inventory, facts.table.as_ref(), namespace);

    let chosen: Vec<&Members<'_>> = match selection {
        Selection::Stack { name, .. } => all
            .get(&Identity { kind: ApplicationKind::Stack, name: name.clone() })
            .into_iter()
            .collect(),
        Selection::Around { objects, .. } => {
            let has_any =
                |items: &[&Item]| items.iter().any(|item| objects.contains(&item.subject()));
            let mut chosen: Vec<_> = all
                .values()
                .filter(|members| has_any(&members.workloads) || has_any(&members.services))
                .collect();
            if chosen.is_empty() && !objects.iter().any(|object| object.kind == Kind::SERVICE.name)
            {
                chosen.extend(all.values().filter(|members| has_any(&members.routes)));
            }
            chosen
        }
    };

    for members in chosen.into_iter().take(APPLICATIONS_MAX) {
        follow_members(facts, members, trace);
    }
}

fn follow_members(facts: &Facts, members: &Members<'_>, trace: &mut Trace) {
    let inventory = &facts.inventory;
    let is_cut = [&members.workloads, &members.services, &members.routes]
        .iter()
        .any(|items| items.len() > MEMBERS_MAX);
    if is_cut {
        trace.skip("Limits", format!("Only the application's first {MEMBERS_MAX} workloads, Services and routes are checked."));
    }

    let mut pods = Vec::new();
    for workload in members.workloads.iter().take(MEMBERS_MAX) {
        check_workload(facts, workload, trace);
        pods.extend(workloads::pods_of(inventory, workload));
    }

    // The steps of the other rules would repeat those of the question, or bury them.
    let mut rest = Trace::default();
    for other in members.others.iter().take(MEMBERS_MAX) {
        rest.findings.extend(objects::examine(inventory, other));
    }
    for route in members.routes.iter().take(MEMBERS_MAX).filter(|route| !route.is_deleting()) {
        let served = facts.served(route).map(|served| own_part(facts, served, members));
        routes::follow_served(facts, route, served.as_ref(), &mut rest);
    }
    for service in members
        .services
        .iter()
        .take(MEMBERS_MAX)
        .filter(|service| super::is_settled(facts, service))
    {
        services::follow_alone(facts, service, &mut rest);
    }
    policies::check_dns(facts, &pods, &mut rest);

    rest.steps.retain(super::is_about_route);
    trace.append(rest);
}

fn check_workload(facts: &Facts, workload: &Item, trace: &mut Trace) {
    let inventory = &facts.inventory;
    let mut findings = workloads::examine(inventory, workload);
    findings.extend(objects::examine(inventory, workload));

    let is_starting = workloads::pods_of(inventory, workload)
        .iter()
        .any(|pod| !pod.has_done_its_work() && !pod.is_ready());
    let (outcome, detail) = match findings.first() {
        Some(failure) => (Outcome::Failed, failure.summary.clone()),
        None if workload.is_stopped() => (Outcome::NotChecked, "Stopped.".to_owned()),
        None if is_starting => {
            (Outcome::NotChecked, "Not ready yet, and too early to tell.".to_owned())
        }
        None => (Outcome::Passed, settings::workload(inventory, workload)),
    };

    let detail = format!("{}: {detail}", workload.metadata.name);
    trace.steps.push(Step::new(workload.kind.name, outcome, detail).about(workload.subject()));
    trace.related.insert(workload.subject());
    trace.findings.extend(findings);
}

/// Leaves out the backends of other applications. A Service that does not exist may be anyone's, unless a
/// workload has its name.
fn own_part(facts: &Facts, served: &Served, members: &Members<'_>) -> Served {
    let mut own = served.clone();
    own.backends.retain(|Backend { namespace, service, .. }| {
        if !facts.inventory.get(Kind::SERVICE, namespace, service).is_absent() {
            return members.has_service(namespace, service);
        }
        members.is_backend(namespace, service)
            || workloads::named(&facts.inventory, namespace, service).is_none()
    });
    own
}
