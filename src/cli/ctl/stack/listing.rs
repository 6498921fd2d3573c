//! `stack ls`, `stack ps` and `stack history`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use k8s_openapi::api::core::v1::Pod;

use super::objects::{self, Stack, WORKLOADS, decode, empty_if_unreadable, explicit_namespace};
use super::{SERVICE_LABEL, STACK_LABEL, label};
use crate::cli::ctl::diagnosis::text::line;
use crate::cli::ctl::output::{self, ColumnWidths, notice};
use crate::cli::ctl::session::{GlobalFlags, Session};
use crate::model::stack::command;
use crate::model::stack::kind::{Revision, Stack as StackObject};
use crate::model::stack::pods::{self, Counts};
use crate::object::meta;
use crate::reconcile::Object;

pub(super) fn print_table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Result<()> {
    let header = header.iter().map(|title| (*title).to_owned()).collect();
    let rows: Vec<Vec<String>> = [header].into_iter().chain(rows).collect();
    output::print(&ColumnWidths::default().lines(&rows))
}

#[derive(Default)]
struct Summary<'a> {
    /// The labels of the services.
    ready: BTreeSet<&'a str>,
    all: BTreeSet<&'a str>,
    /// A stack that somebody has applied from `stack config` has none.
    state: Option<&'a str>,
}

pub(crate) async fn print_stacks(global: &GlobalFlags) -> Result<()> {
    let session = &Session::open(global)?;
    let mut namespace = explicit_namespace(global).unwrap_or("");
    let mut workloads = objects::list(session, &WORKLOADS, namespace, STACK_LABEL).await;
    if namespace.is_empty() && workloads.as_ref().is_err_and(objects::is_forbidden) {
        namespace = &session.namespace;
        notice!("Showing only the namespace {namespace}, as you may not list all; see -n.");
        workloads = objects::list(session, &WORKLOADS, namespace, STACK_LABEL).await;
    }
    let workloads = workloads?;

    let pods: Vec<Pod> = empty_if_unreadable(
        objects::list(session, &["pods"], namespace, STACK_LABEL).await.and_then(decode),
    );
    let completed = pods.iter().filter(|pod| pods::exit_code_if_final(pod) == Some(0));
    let completed = BTreeSet::from_iter(
        completed.map(|pod| (pod.namespace(), pod.label(STACK_LABEL), pod.label(SERVICE_LABEL))),
    );

    let mut stacks = BTreeMap::<_, Summary>::new();
    for workload in &workloads {
        let name = label(workload, STACK_LABEL);
        let service = (meta::namespace(workload), Some(name), Some(label(workload, SERVICE_LABEL)));
        let counts = Counts::of(workload);

        let summary = stacks.entry((name, meta::namespace(workload))).or_default();
        if counts.is_ready() || counts.has_ended || completed.contains(&service) {
            summary.ready.insert(label(workload, SERVICE_LABEL));
        }
        summary.all.insert(label(workload, SERVICE_LABEL));
    }

    let objects = objects::list(session, &["stacks.stack.clusterd.io"], namespace, "").await;
    let objects: Vec<StackObject> = empty_if_unreadable(objects.and_then(decode));
    for object in &objects {
        let summary = stacks.entry((object.stack_name(), object.namespace())).or_default();
        summary.state = Some(&object.status.state);
        summary.all.extend(object.status.expected_services.iter().map(String::as_str));
    }

    let rows = stacks.into_iter().map(|((name, namespace), Summary { ready, all, state })| {
        [name, namespace, &format!("{}/{}", ready.len(), all.len()), state.unwrap_or("<none>")]
            .map(str::to_owned)
            .into()
    });
    print_table(&["NAME", "NAMESPACE", "SERVICES READY", "STATE"], rows)
}

pub(crate) async fn print_pods(stack: &Stack<'_>) -> Result<()> {
    let Stack { name, namespace, .. } = stack;
    let pods = stack.pods().await?;
    ensure!(!pods.is_empty(), "the stack {name:?} has no pods in the namespace {namespace}");

    let rows = pods.iter().map(|pod| {
        let service = pod.label(SERVICE_LABEL).unwrap_or("");
        let node = Some(pods::node(pod)).filter(|node| !node.is_empty()).unwrap_or("<none>");
        let restarts = pods::restart_count(pod).to_string();
        [pod.name(), service, pods::image(pod), node, &restarts, &describe_pod(pod)]
            .map(str::to_owned)
            .into()
    });
    print_table(&["NAME", "SERVICE", "IMAGE", "NODE", "RESTARTS", "STATUS"], rows)
}

fn describe_pod(pod: &Pod) -> String {
    match (pods::phase(pod), pods::problem(pod)) {
        _ if pod.is_deleting() => "Terminating".to_owned(),
        (_, Some(problem)) => format!("Not running: {problem}"),
        _ if pods::has_completed(pod) => "Completed".to_owned(),
        ("Running", _) if pods::is_ready(pod) => "Running".to_owned(),
        _ => "Starting".to_owned(),
    }
}

pub(crate) async fn print_history(stack: &Stack<'_>) -> Result<()> {
    let status = stack.find_with_history().await?.status;
    let rows = status.history.iter().map(|revision| {
        let Revision { number, time, author, outcome, .. } = revision;
        let known =
            |text: &str| if text.is_empty() { "<unknown>".to_owned() } else { text.to_owned() };
        vec![
            number.to_string(),
            known(time),
            known(author),
            format!("{outcome:?}"),
            describe_revision(revision),
        ]
    });
    print_table(&["REVISION", "TIME", "AUTHOR", "OUTCOME", "CHANGES"], rows)?;

    if let Some(number) = status.rollback_to {
        notice!(
            "`{}` restores revision {number}.",
            command("rollback", stack.name, stack.namespace)
        );
    }
    Ok(())
}

fn describe_revision(revision: &Revision) -> String {
    let rollback = revision.restores.map(|number| format!("rollback to {number}"));
    let mut text =
        Vec::from_iter(rollback.into_iter().chain(revision.changes.iter().cloned())).join("; ");
    if !revision.message.is_empty() {
        text += &format!(" ({})", Vec::from_iter(revision.message.split_whitespace()).join(" "));
    }
    line(0, &text).trim().to_owned()
}
