//! Reports objects whose routes this node leaves out because of other objects, and the problems of
//! IngressRoutes and Middlewares, as warning events.
//!
//! Only a node's table has the routes of all kinds and namespaces. All serving nodes come to the same
//! result, so only one of them reports it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tokio::time::{Instant, sleep};

use super::NodeContext;
use super::port_events::source_reference;
use crate::ingress::table::{Router, Source};
use crate::object::ingress::ServingNodes;
use crate::reconcile::{EventType, Object, Recorder};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

/// The pause before each look at the table, so that a burst of changes costs one.
const PAUSE: Duration = Duration::from_secs(2);
/// The interval at which a lasting problem is reported again. Events expire after an hour.
const REPEAT_AFTER: Duration = Duration::from_secs(40 * 60);
/// The maximum number of events for one namespace after each pause.
const NAMESPACE_EVENTS_MAX: usize = 20;

#[derive(Clone, PartialEq, Eq, Hash)]
struct Problem {
    source: Source,
    uid: Option<String>,
    reason: &'static str,
    message: String,
}

pub(super) fn start(router: &Arc<Router>, context: &NodeContext, tasks: &Tasks) {
    let router = router.clone();
    let context = context.clone();
    let group = tasks.clone();
    tasks.spawn_loop("ingress route events", RESTART, move || {
        report_problems(router.clone(), context.clone(), group.clone())
    });
}

async fn report_problems(
    router: Arc<Router>,
    context: NodeContext,
    tasks: Tasks,
) -> anyhow::Result<()> {
    let mut updates = router.updates();
    let mut recorder = None;
    let mut reported: HashMap<Problem, Instant> = HashMap::new();
    let mut is_complete = true;
    loop {
        if is_complete {
            tokio::select! {
                changed = updates.changed() => changed?,
                () = sleep(REPEAT_AFTER), if !reported.is_empty() => {}
            }
        }
        sleep(PAUSE).await;
        updates.mark_unchanged();

        let of_router = router.clone();
        let mut problems = spawn_blocking(move || find_problems(&of_router)).await?;
        if !problems.is_empty() && !is_reporting_node(&context) {
            problems.clear();
        }

        let (due, has_more) = select_due(problems, &mut reported);
        is_complete = !has_more;
        for Problem { source, uid, reason, message } in due {
            let recorder = recorder.get_or_insert_with(|| {
                let client = context.informers.client();
                Recorder::new(client, context.clock.clone(), &tasks, "ingress", &context.node_name)
            });
            let mut object = source_reference(&source, &context);
            object.uid = object.uid.or(uid);
            recorder.event(&object, EventType::Warning, reason, message);
        }
    }
}

fn find_problems(router: &Router) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (source, error) in router.ledger().waiting() {
        let message = format!("the {} is not served: {error}", source.kind);
        problems.push(Problem { source, uid: None, reason: "LimitExceeded", message });
    }

    for (source, warnings) in router.warnings() {
        problems.extend(warnings.messages.into_iter().map(|message| Problem {
            source: source.clone(),
            uid: Some(warnings.uid.clone()),
            reason: "InvalidConfiguration",
            message,
        }));
    }

    let table = Arc::clone(&router.table());
    for (source, message) in table.traefik_differences() {
        let uid = router.uid_of(&source);
        problems.push(Problem { source, uid, reason: "TraefikDifference", message });
    }

    for conflict in table.conflicts() {
        let message = conflict.message_for_tenant();
        problems.push(Problem {
            source: conflict.source,
            uid: None,
            reason: "HostConflict",
            message,
        });
    }

    problems
}

/// Whether this is the first of the serving nodes by name, preferring those that are ready.
fn is_reporting_node(context: &NodeContext) -> bool {
    let nodes = context.informers.of::<Node>().list("");
    let serving = ServingNodes::new(&nodes);
    let candidates = nodes.iter().filter(|node| serving.contains(node));

    let first = candidates.min_by_key(|node| (!is_ready(node), node.name().to_owned()));
    first.is_some_and(|node| node.name() == context.node_name)
}

fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns the problems to report now, and whether others have to wait. Updates `reported` for them.
fn select_due(
    problems: Vec<Problem>,
    reported: &mut HashMap<Problem, Instant>,
) -> (Vec<Problem>, bool) {
    let earlier = std::mem::take(reported);
    let mut counts: BTreeMap<Arc<str>, usize> = BTreeMap::new();
    let mut due = Vec::new();
    for problem in problems {
        if let Some(at) = earlier.get(&problem).filter(|at| at.elapsed() < REPEAT_AFTER) {
            reported.insert(problem, *at);
            continue;
        }

        let count = counts.entry(problem.source.namespace.clone()).or_default();
        *count += 1;
        if *count <= NAMESPACE_EVENTS_MAX {
            reported.insert(problem.clone(), Instant::now());
            due.push(problem);
        }
    }

    (due, counts.values().any(|count| *count > NAMESPACE_EVENTS_MAX))
}
