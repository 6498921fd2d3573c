//! One pass over an unfinished drain: takes the steps that are due, and writes the status.

use std::time::Duration;

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use super::plan::Plan;
use super::{Context, is_cordoned, moves, time_left};
use crate::client::error::is_retryable;
use crate::client::{PatchKind, SharedClient, WriteOptions};
use crate::model::authors::current_author;
use crate::model::node_drain::{
    DrainPhase, DrainedPod, NodeDrain, PodAction, PodState, Preview, VolumeState,
};
use crate::model::predicates;
use crate::object::status::{Result, Status};
use crate::reconcile::{Action, Object, get};
use crate::stdx::encoding::duration;

/// How often a drain looks at its terminating pods and at its move.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a refused request is sent again, such as an eviction that a disruption budget blocks.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What a pass, or one stage of it, has come to.
pub(super) enum Step {
    Done,
    Wait(Action),
    Failed(Vec<String>),
    /// Unlike the other endings, this one lets a move go on.
    TimedOut(Vec<String>),
    Uncordoned,
}

/// A drain, and the means to act as its author.
pub(super) struct Run<'a> {
    pub context: &'a Context,
    pub author: SharedClient,
    pub drain: &'a mut NodeDrain,
}

pub(super) async fn advance(
    context: &Context,
    mut drain: NodeDrain,
    node: Option<Node>,
) -> Result<Action> {
    let before = drain.status.clone();
    let step = match take_steps(context, &mut drain, node).await {
        Ok(step) => step,
        Err(status) if is_retryable(&status) || status.code == 429 => {
            drain.status.message = format!("retrying: {}", status.message);
            Step::Wait(Action::After(RETRY_INTERVAL))
        }
        Err(status) => Step::Failed(vec![status.message]),
    };
    let step = apply_timeout(context, &drain, step);

    if drain.spec.suspend || matches!(step, Step::Failed(_) | Step::Uncordoned) {
        moves::cancel(context, &mut drain).await?;
    }
    let action = record(context, &mut drain, step);

    if drain.status != before {
        let mut body = drain.to_value();
        body["apiVersion"] = NodeDrain::API_VERSION.into();
        body["kind"] = NodeDrain::KIND.into();
        let target = drain.target().sub("status");
        context.client.update(&target, body, &WriteOptions::default()).await?;
    }
    Ok(action)
}

async fn take_steps(context: &Context, drain: &mut NodeDrain, node: Option<Node>) -> Result<Step> {
    let Some(node) = node else { return Err(Status::not_found(&Node::gvr(), &drain.spec.node)) };
    if drain.status.cordoned && !is_cordoned(&node) {
        return Ok(Step::Uncordoned);
    }
    if drain.spec.suspend {
        drain.status.phase = DrainPhase::Suspended;
        "the drain is stopped, and can be resumed".clone_into(&mut drain.status.message);
        return Ok(Step::Wait(Action::Await));
    }

    let submitted = &drain.status.submitted;
    let Some(user) = current_author(&*context.client, submitted, context.clock.now()).await? else {
        return Ok(Step::Failed(vec![format!("the access of {:?} has ended", submitted.user)]));
    };
    Run { context, author: (context.client_of)(user), drain }.take_steps(&node).await
}

/// Fails a drain that still waits at its deadline, and otherwise has it looked at by then.
fn apply_timeout(context: &Context, drain: &NodeDrain, step: Step) -> Step {
    let status = &drain.status;
    let Step::Wait(Action::After(delay)) = step else { return step };
    let (Some(seconds), Some(start)) = (drain.spec.timeout_seconds, status.start_time) else {
        return step;
    };

    let timeout = Duration::from_secs(seconds.into());
    let left = time_left(start, timeout, context.clock.now());
    if !left.is_zero() || status.phase != DrainPhase::Running {
        let delay = if left.is_zero() { delay } else { delay.min(left) };
        return Step::Wait(Action::After(delay));
    }

    let reached = format!("global timeout reached: {}", duration::format(timeout));
    if status.volumes.iter().any(|volume| volume.state == VolumeState::Moving) {
        return Step::TimedOut(vec![format!("error when moving volumes: {reached}")]);
    }

    let error = |pod: &DrainedPod| match pod.state {
        PodState::Failed => eviction_error(pod, &pod.message),
        _ => eviction_error(pod, &reached),
    };
    let errors: Vec<_> = status.pods.iter().filter(|pod| pod.is_pending()).map(error).collect();
    Step::TimedOut(if errors.is_empty() { vec![reached] } else { errors })
}

pub(super) fn eviction_error(pod: &DrainedPod, cause: &str) -> String {
    format!("error when evicting pods/{:?} -n {:?}: {cause}", pod.name, pod.namespace)
}

/// Puts the drain's ending into its status, if it has ended.
fn record(context: &Context, drain: &mut NodeDrain, step: Step) -> Action {
    let status = &mut drain.status;
    match step {
        Step::Wait(action) => return action,
        Step::Done => {
            status.phase = DrainPhase::Succeeded;
            status.message = match drain.spec.preview {
                Some(_) => "the preview is complete".to_owned(),
                None => "the node is drained".to_owned(),
            };
        }
        Step::Failed(errors) | Step::TimedOut(errors) => {
            status.phase = DrainPhase::Failed;
            status.message = errors.first().cloned().unwrap_or_default();
            status.errors = errors;
        }
        Step::Uncordoned => {
            status.phase = DrainPhase::Cancelled;
            "the node was uncordoned".clone_into(&mut status.message);
        }
    }

    status.completion_time = Some(context.clock.now());
    Action::Await
}

impl Run<'_> {
    async fn take_steps(&mut self, node: &Node) -> Result<Step> {
        if self.drain.spec.preview.is_none() && !self.drain.status.cordoned {
            self.cordon(node).await?;
        }
        if let Some(earlier) = self.unfinished_predecessor().await? {
            self.drain.status.phase = DrainPhase::Pending;
            self.drain.status.message = format!("waiting for the drain of {}", earlier.spec.node);
            return Ok(Step::Wait(Action::Await));
        }

        if self.drain.status.phase != DrainPhase::Running {
            self.drain.status.phase = DrainPhase::Running;
            self.drain.status.start_time = Some(self.context.clock.now());
        }
        if !self.drain.status.planned {
            return self.store_plan().await;
        }

        let step = self.move_volumes(moves::Stage::BeforeEviction).await?;
        let Step::Done = step else { return Ok(step) };
        let step = self.evict_pods().await?;
        let Step::Done = step else { return Ok(step) };
        let step = self.move_volumes(moves::Stage::AfterEviction).await?;
        let Step::Done = step else { return Ok(step) };

        self.note_unplanned_pods().await?;
        Ok(Step::Done)
    }

    async fn cordon(&mut self, node: &Node) -> Result<()> {
        if !is_cordoned(node) {
            let patch = json!({"spec": {"unschedulable": true}});
            let field_manager = "kubectl-cordon".to_owned();
            let options = WriteOptions { field_manager, ..WriteOptions::default() };
            self.author.patch(&node.target(), PatchKind::Merge, patch, &options).await?;
        }
        self.drain.status.cordoned = true;
        Ok(())
    }

    async fn unfinished_predecessor(&self) -> Result<Option<NodeDrain>> {
        let Some(name) = &self.drain.spec.after else { return Ok(None) };
        let earlier = get::<NodeDrain>(&*self.context.client, "", name).await?;
        Ok(earlier.filter(|earlier| !earlier.status.phase.is_finished()))
    }

    /// Makes the plan, and ends the pass, so that no step is taken for a plan that is not stored.
    async fn store_plan(&mut self) -> Result<Step> {
        let Plan { pods, volumes, warnings, errors } = self.make_plan().await?;
        let status = &mut self.drain.status;
        status.planned = true;
        status.pods = pods;
        status.volumes = volumes;
        status.warnings = warnings;
        "starting".clone_into(&mut status.message);

        Ok(if !errors.is_empty() {
            Step::Failed(errors)
        } else if self.drain.spec.preview == Some(Preview::Plan) {
            Step::Done
        } else {
            Step::Wait(Action::After(Duration::ZERO))
        })
    }

    /// Whether nobody has stopped, deleted or uncordoned the drain since this pass began.
    pub(super) async fn is_still_wanted(&self) -> Result<bool> {
        let client = &*self.context.client;
        let stored = get::<NodeDrain>(client, "", self.drain.name()).await?;
        let node = get::<Node>(client, "", &self.drain.spec.node).await?;

        Ok(stored.is_some_and(|stored| stored.revision() == self.drain.revision())
            && node.is_some_and(|node| is_cordoned(&node) || !self.drain.status.cordoned))
    }

    /// Reports the pods that have come to the node despite the cordon. Nobody has asked to evict them.
    async fn note_unplanned_pods(&mut self) -> Result<()> {
        if self.drain.spec.preview.is_some() {
            return Ok(());
        }

        let mut arrived = self.candidates().await?;
        let status = &mut self.drain.status;
        arrived.retain(|candidate| {
            let pod = &candidate.pod;
            !predicates::is_terminal(pod) && !status.pods.iter().any(|known| known.uid == pod.uid())
        });

        let mut names = Vec::new();
        for pod in Plan::for_pods(&self.drain.spec, &arrived).pods {
            if pod.action != PodAction::Skip {
                names.push(pod.key().to_string());
                status.pods.push(DrainedPod { action: PodAction::Unplanned, ..pod });
            }
        }
        if !names.is_empty() {
            let names = names.join(", ");
            status.warnings.push(format!("Pods that arrived during the drain remain: {names}"));
        }
        Ok(())
    }
}
