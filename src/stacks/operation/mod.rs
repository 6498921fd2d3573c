//! Stops, starts and restarts services in place, with the rights of the user who has asked for that.
//!
//! | module | purpose |
//! |---|---|
//! | [`choice`] | the services that an operation applies to |
//! | [`plan`] | the pure planner: the next steps, in the order of `depends_on` |
//! | [`state`] | whether a service has stopped, has started, is healthy or has completed |

mod choice;
mod plan;
mod state;

use std::time::Duration;

use serde_json::json;

use self::choice::Services;
use self::plan::{Planner, Step};
use super::error::{Error, Result};
use super::live::Live;
use super::plan::clocks::Clocks;
use super::scope::{Author, Scope};
use super::together::all_together;
use super::{execute, history, stop_marks};
use crate::client::PatchKind;
use crate::compose::record::Record;
use crate::model::stack::kind::{Outcome, Stack, StackStatus};
use crate::model::stack::operation::{Operation, OperationProgress};
use crate::object::annotations::ENDED;
use crate::object::lifecycle::{STOPPED, stopped_value};

/// Begins the operation of a Stack's new spec, which overtakes any request in progress.
///
/// A deployment that has failed is still followed, because a restart may be what lets it recover.
pub(super) fn begin(
    stack: &Stack,
    operation: &Operation,
    record: &Record,
    live: &Live,
    status: &mut StackStatus,
) {
    let author = status.submitted.clone();
    status.observed_generation = stack.generation();
    let mut progress = OperationProgress {
        generation: stack.generation(),
        action: operation.action,
        author,
        ..OperationProgress::default()
    };

    let chosen = match history::defect(stack, status) {
        Some(defect) => Err(Error::Refused(defect)),
        None => choice::choose(operation, &Services::new(record, live), status),
    };
    match chosen {
        Ok(services) => progress.services = services,
        Err(refusal) => progress.fail(refusal.to_string()),
    }

    // A preparation reads the spec, which is gone, so even a refused operation ends it.
    if status.is_deploying() {
        let verb = operation.action.verb();
        let message = format!("it was overtaken by a {verb} of {}", progress.author.user);
        status.halt(Outcome::Overtaken, &message);
    }
    status.operation = Some(progress);
}

/// Takes the steps that are due, and returns when to look again.
pub(super) async fn advance(
    scope: &Scope,
    operation: &Operation,
    record: &Record,
    live: &Live,
    progress: &mut OperationProgress,
    clocks: &mut Clocks,
) -> Result<Option<Duration>> {
    let before = progress.clone();
    clocks.begin(scope.context.clock.monotonic());
    let services = &Services::new(record, live);
    let steps = Planner::new(operation, services, clocks).plan(progress);

    let taken = async {
        if !steps.is_empty() {
            let author = scope.author(&before.author).await?;
            let request = stop_marks::restart_request(&before.author, operation.timeout_seconds);
            // Each step is for another service, and the planner has held back those that must wait.
            all_together(steps.iter().map(|step| take(&author, live, step, operation, &request)))
                .await?;
        }
        Ok(())
    };
    match taken.await {
        Ok(()) => Ok(clocks.wake_in().filter(|_delay| progress.is_in_progress())),
        Err(Error::Refused(reason)) => {
            *progress = before;
            progress.fail(reason);
            Ok(None)
        }
        Err(passing) => Err(passing),
    }
}

async fn take(
    author: &Author,
    live: &Live,
    step: &Step<'_>,
    operation: &Operation,
    request: &str,
) -> Result<()> {
    match step {
        Step::Stop(workload) => {
            let mark = stopped_value(operation.timeout_seconds);
            let patch = json!({"metadata": {"annotations": {STOPPED: mark}}});
            author.patch(workload, PatchKind::Merge, patch, false).await?;
            stop_marks::pass_on(&author.scope, live, workload, Some(&mark)).await?;
        }
        Step::Start(start) => {
            let mut patch = json!({"metadata": {"annotations": {STOPPED: null}}});
            if start.runs_again {
                patch["metadata"]["annotations"][ENDED] = "".into();
            }
            if let Some(replicas) = start.replicas {
                patch["spec"]["replicas"] = replicas.into();
            }

            // This comes first even if it changes nothing, because it proves the user's right.
            author.patch(start.workload, PatchKind::Merge, patch, false).await?;
            for pod in &start.resumed {
                stop_marks::resume(&author.scope, pod, None).await?;
            }
            for pod in &start.restarted {
                stop_marks::resume(&author.scope, pod, Some(request)).await?;
            }
        }
        Step::Delete(job) => execute::delete(author, job, "its service starts again").await?,
        Step::Create(job) => {
            execute::get_own(author, job).await?;
            author.apply(job, false).await?;
        }
    }
    Ok(())
}
